"""The description of a worker and its options, which a supervisor passes to its processes."""

import logging
from datetime import timedelta
from pathlib import Path
from typing import TypedDict

from attrs import evolve, field, frozen
from cattrs.preconf.json import make_converter

from buquet.process.logs import LogFormat, log_to_stderr
from buquet.worker.liveness.health import process_health_file

LOOPBACK = "127.0.0.1"

SYS_PATH_VARIABLE = "BUQUET_SUPERVISOR_PATH"
"""The environment variable with the supervisor's `sys.path`, which `manage.py` may extend."""

_converter = make_converter(omit_if_default=True)
_converter.register_unstructure_hook(timedelta, timedelta.total_seconds)
_converter.register_structure_hook(timedelta, lambda seconds, _: timedelta(seconds=seconds))


class WorkerOverrides(TypedDict, total=False):
    """The settings of a `Worker` that can be replaced from outside its module."""

    threads: int
    grace: timedelta
    lease: timedelta
    poll_min: timedelta
    poll_max: timedelta
    prune_after: timedelta
    queue_names: tuple[str, ...]
    task_types: tuple[str, ...]
    pool_size: int
    max_tasks: int
    max_memory: int
    max_time: timedelta
    health_file: Path
    check: bool


@frozen(kw_only=True)
class Service:
    """The import path and options of a worker to run, as a supervisor passes them to a process.

    They travel as a command-line argument, which shows in the process list. So the store's URL is
    not among them.
    """

    target: str
    """The worker, as `module:name`."""
    folder: Path | None = None
    """Another folder to search for the worker's module."""
    settings: WorkerOverrides = field(factory=WorkerOverrides)
    processes: int | None = None
    """How many processes to supervise; None to run the tasks in this one."""
    burst: bool = False
    reload: bool = False
    metrics_port: int | None = None
    metrics_host: str = LOOPBACK
    log_format: LogFormat | None = None
    debug: bool = False
    quiet: bool = False
    as_json: bool = False
    """Whether stdout gets a summary as JSON, and nothing else."""

    def for_process(self, number: int) -> Service:
        """Return the service for the n-th supervised process."""
        settings = self.settings.copy()
        if self.processes:  # a higher number is the twin of another process
            settings["pool_size"] = 0 if 1 < number <= self.processes else self.processes
        if "health_file" in settings:
            settings["health_file"] = process_health_file(settings["health_file"], number)
        return evolve(self, settings=settings, processes=None, metrics_port=None, as_json=False)

    def set_up_logging(self, *, with_pid: bool) -> None:
        """Configure this process's logging from the options."""
        level = logging.WARNING if self.quiet else logging.INFO
        log_to_stderr(debug=self.debug, level=level, log_format=self.log_format, with_pid=with_pid)

    def to_json(self) -> str:
        """Serialize the service as the argument of `python -m buquet.process`."""
        return _converter.dumps(self)

    @classmethod
    def from_json(cls, text: str) -> Service:
        """Parse the output of `to_json`."""
        return _converter.loads(text, cls)
