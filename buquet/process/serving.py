"""Runs a worker in this process, or supervises several: `serve`."""

from __future__ import annotations

import signal
import sys

from buquet.process import exporter, lifeline, starting, stdout
from buquet.process.exits import DONE, ExitProcess
from buquet.process.loading import require_current_folder
from buquet.process.service import Service
from buquet.process.supervisor import Plan, Supervisor


def serve(service: Service) -> None:
    """Run tasks until the worker is done or told to stop. Call it within `run_and_exit`.

    Raises:
        SystemExit: with the exit code, unless the worker has run and ended normally.
        BuquetError: if the worker can't be loaded, or can't go on.
    """
    require_current_folder()
    _restore_sigchld()
    if service.folder is not None and str(service.folder) not in sys.path:
        sys.path.append(str(service.folder))
    supervisor = lifeline.take()
    if supervisor is None and (service.processes is not None or service.reload):
        service.set_up_logging(with_pid=True)
        starting.end()
        _supervise(service)
        return
    from buquet.process.worker_process import WorkerProcess  # noqa: PLC0415 -- not for a supervisor

    exporter.use_shared_files()

    def set_up() -> None:
        service.set_up_logging(with_pid=supervisor is not None)
        if supervisor is None:
            exporter.serve(service.metrics_port, service.metrics_host)

    WorkerProcess(service=service, set_up=set_up, supervisor=supervisor).run()


def _supervise(service: Service) -> None:
    with exporter.serving_totals(service.metrics_port, service.metrics_host) as environment:
        plan = Plan(
            command=lambda number: [service.of_process(number).to_json()],
            processes=service.processes or 1,
            environment=environment,
            is_burst=service.burst,
            is_reloaded=service.reload,
            health_file=service.settings.get("health_file"),
        )
        supervisor = Supervisor(plan)
        with stdout.reserved_for_json(service.as_json):
            code = supervisor.run()
    if service.as_json:
        stdout.say_json({"processes": plan.processes, **supervisor.counters})
    if code != DONE:
        raise ExitProcess(code)


def _restore_sigchld() -> None:
    """Stop ignoring SIGCHLD. Some parents ignore it, which is inherited and hides exit codes."""
    number = getattr(signal, "SIGCHLD", None)
    if number is not None and signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.SIG_DFL)
