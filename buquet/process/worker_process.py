"""One worker process: loads the worker, runs it, and exits on time."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial

from attrs import define, evolve, field

from buquet.clock import SystemClock
from buquet.core import texts
from buquet.core.times import format_duration
from buquet.errors import BuquetError, ConfigurationError
from buquet.process import exporter, lifeline, stderr, stdout
from buquet.process.exits import (
    AT_ONCE_SECONDS,
    CLEANUP_SECONDS,
    DONE,
    EXIT_SECONDS,
    FAILED,
    LEFT,
    REPLACE,
    ExitProcess,
    exit_deadline,
    one_line,
)
from buquet.process.lifeline import Lifeline
from buquet.process.loading import load_worker
from buquet.process.reload import SourceWatcher, files_in_traceback
from buquet.process.service import Service
from buquet.process.stopping import AT_ONCE, GRACEFULLY, HINT, WAKE, StopRequests, handling_signals
from buquet.store.location import open_store, url_of
from buquet.worker import RunReport, Worker
from buquet.worker.execute.processes import current_folder

logger = logging.getLogger(__name__)

RELOAD_SECONDS = 1.0
"""How long exit handlers and leftover threads have when the source has changed."""


ALIVE_EVERY = 1.0
"""Seconds between two keepalives to the supervisor."""


@define(eq=False, kw_only=True)
class WorkerProcess:
    """Runs a worker in this process, alone or as one of several under a supervisor."""

    service: Service
    set_up: Callable[[], None]
    """Called after the import of the module, which may set up logging itself."""
    supervisor: Lifeline | None = None
    _url: str | None = field(factory=lambda: os.environ.get("BUQUET_URL") or None, init=False)
    """The URL that was given, before the module could change the environment."""
    _worker: Worker | None = field(default=None, init=False)
    _is_running: bool = field(default=False, init=False)
    _must_exit: bool = field(default=False, init=False)

    def run(self) -> None:
        """Load the worker, and run it until it is done or told to stop."""
        burst, reload = self.service.burst, self.service.reload
        requests = StopRequests(self._stop)
        with (
            handling_signals(requests, on_main=self._exit_if_requested),
            stdout.reserved_for_json(self.service.as_json),
        ):
            if self.supervisor is not None:
                requests.follow(self.supervisor)
                threading.Thread(
                    target=self._send_keepalives, name="buquet-alive", daemon=True
                ).start()
            worker = self._worker = self._load(reload=reload)
            self._tell_supervisor(lifeline.GRACE, worker.settings.grace.total_seconds())
            with worker.queue:
                run = self._run_until_changed if reload else self._run
                report = run(worker, burst=burst)
        self._report_totals(worker, report)
        if report.has_done_enough and self.supervisor is not None:
            raise ExitProcess(REPLACE)
        if burst and report.left:
            raise ExitProcess(LEFT)

    # --- its phases

    def _load(self, *, reload: bool) -> Worker:
        """Import the worker. With `--reload`, wait for a source change if the import fails."""
        folder = str(current_folder())  # the import may leave it
        try:
            worker = load_worker(self.service.target)
        except BuquetError as error:
            if not reload:
                raise
            # Watch before showing the error, so that no fix is missed.
            with SourceWatcher(lambda: None, more=files_in_traceback(error)) as watcher:
                stderr.error(one_line(str(error)))
                watcher.wait()
            raise ExitProcess(REPLACE) from error
        self.set_up()
        worker.settings = evolve(
            worker.settings,
            **self.service.settings,
            handles_signals=False,
            on_ending=self._on_ending,
            on_starting=partial(self._log_startup, worker),
            factory=partial(_load_in_child, self.service, folder, self.supervisor is not None),
        )
        return worker

    def _run(self, worker: Worker, *, burst: bool) -> RunReport:
        self._is_running = True
        return worker.run(burst=burst)

    def _run_until_changed(self, worker: Worker, *, burst: bool) -> RunReport:
        def on_change() -> None:
            exit_deadline.exit_within(self._grace + CLEANUP_SECONDS, REPLACE)
            worker.stop()

        report = RunReport(left=0)
        with SourceWatcher(on_change) as watcher:
            try:
                report = self._run(worker, burst=burst)
            except ConfigurationError as error:
                self._is_running = False
                stderr.error(one_line(str(error)))
                watcher.wait()
        if watcher.changed is not None:
            exit_deadline.exit_within(RELOAD_SECONDS, REPLACE)
            raise ExitProcess(REPLACE)
        return report

    def _log_startup(self, worker: Worker) -> None:
        store = url_of(worker.queue.store)
        logger.info(
            "Serving %s from %s with %s.",
            texts.task_types(worker.task_types),
            store,
            texts.count(worker.settings.threads, "thread"),
        )
        given = self._url
        is_ours = self.service.target.startswith("buquet.")  # users can't edit that module
        if not is_ours and given is not None and url_of(open_store(given)) != store:
            logger.warning(
                "The URL %s is ignored: %s connects to %s by itself. "
                "Call connect() without arguments there, so that --url and BUQUET_URL apply.",
                given,
                self.service.target.partition(":")[0],
                store,
            )

    def _report_totals(self, worker: Worker, report: RunReport) -> None:
        if self.service.as_json:
            stdout.say_json({"worker": worker.id, "left": report.left, **report.done})
        else:
            counts = [f"{number:,} {event}" for event, number in sorted(report.done.items())]
            counts += [f"{report.left:,} left for later"] if report.left else []
            logger.info("Tasks: %s.", ", ".join(counts) or "none")

    # --- its end

    @property
    def _grace(self) -> float:
        grace = self._worker.settings.grace if self._worker else timedelta(0)
        return grace.total_seconds()

    def _on_ending(self) -> None:
        exit_deadline.exit_within(self._grace + CLEANUP_SECONDS, FAILED)
        self._tell_supervisor(lifeline.ENDING)

    def _stop(self, count: int) -> None:
        """Act on a request to stop. Set the deadline first, since the rest may hang."""
        if not self._is_running:
            exit_deadline.exit_within(EXIT_SECONDS if count == GRACEFULLY else 0, DONE)
            self._must_exit = True
            signal.pthread_kill(threading.main_thread().ident or 0, WAKE)
        elif count == GRACEFULLY:
            exit_deadline.exit_within(self._grace + CLEANUP_SECONDS, FAILED)
            self._stop_worker(at_once=False)
            logger.info("%s", self._stopping_message())
        elif count == AT_ONCE:
            exit_deadline.exit_within(AT_ONCE_SECONDS, FAILED)
            self._stop_worker(at_once=True)
            logger.info("Stopping at once: releasing running tasks.")
        else:
            exit_deadline.exit_within(0, FAILED)

    def _stop_worker(self, *, at_once: bool) -> None:
        if self._worker is not None:
            self._worker.stop(at_once=at_once)

    def _stopping_message(self) -> str:
        number = len(self._worker.running) if self._worker else 0
        if not number:
            return "Stopping: no task is running."
        grace = format_duration(timedelta(seconds=self._grace))
        have = "is running and has" if number == 1 else "are running and have"
        hint = "" if self.supervisor else HINT
        return f"Stopping: {texts.count(number, 'task')} {have} {grace} to finish.{hint}"

    def _exit_if_requested(self) -> None:
        """Interrupt a hanging import. Only a signal handler on the main thread can do that."""
        if self._must_exit:
            self._must_exit = False
            raise ExitProcess(DONE)

    def _send_keepalives(self) -> None:
        while True:
            self._tell_supervisor(lifeline.ALIVE)
            SystemClock().sleep(ALIVE_EVERY)

    def _tell_supervisor(self, *words: object) -> None:
        if self.supervisor is not None:
            self.supervisor.send(*words)


def _load_in_child(service: Service, folder: str, is_supervised: bool) -> Worker:
    """Load the worker again, in a child that runs its isolated handlers."""
    with suppress(OSError):
        os.chdir(folder)
    stdout.escape_unencodable()
    if is_supervised:
        exporter.use_memory()
    worker = load_worker(service.target)
    service.set_up_logging(with_pid=is_supervised)
    return worker
