"""The command `buquet_worker`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

from attrs import evolve, fields
from django.core.management.base import CommandParser

from buquet import process
from buquet.cli.app import defaults_of
from buquet.cli.commands.worker import WorkerOptions
from buquet.cli.options import listed
from buquet.cli.program import UsageError, usage_message
from buquet.contrib.django.management.arguments import add_options
from buquet.contrib.django.management.base import (
    WORKER,
    QueueCommand,
    export_worker,
)
from buquet.contrib.django.site import get_queue
from buquet.contrib.django.worker import make_worker
from buquet.core import texts
from buquet.errors import ConfigurationError
from buquet.process import exporter
from buquet.store.location import url_of
from buquet.testing.sandbox import confined_to, is_test_run


class Command(QueueCommand):
    """Runs the tasks of this site."""

    help = "Run the tasks of this site until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options: ours, and those of `buquet worker`."""
        super().add_arguments(parser)
        add_options(parser, WorkerOptions)

    def handle(self, **given: Any) -> None:
        """Run a worker: from the command line as `buquet worker` does, else within this program."""
        own = {each.name: given[each.name] for each in fields(WorkerOptions) if each.name in given}
        given["queue_name"] = listed(own.get("queue_name"))  # a site makes their handlers
        options = WorkerOptions(target=WORKER, **own)
        if self._called_from_command_line or options.is_supervised:
            with confined_to(get_queue(given["backend"])) if is_test_run() else nullcontext():
                export_worker(given)
                process.run_and_exit(
                    lambda: process.serve(_service(options, given)), debug=given["traceback"]
                )
        exporter.serve(options.metrics_port, options.metrics_host)
        worker = make_worker(given["backend"], given["queue_name"])
        worker.settings = evolve(worker.settings, **options.settings())
        served = texts.task_types(worker.task_types)
        self.say(f"Serving {served} from {url_of(worker.queue.store)}.")
        report = worker.run(burst=options.burst)
        self.report({**report.done, "left for later": report.left})


def _service(options: WorkerOptions, given: Mapping[str, Any]) -> process.Service:
    """Return what to run. Options that are not given have the defaults of `buquet worker`."""
    unset = [
        each.name for each in fields(WorkerOptions) if getattr(options, each.name) == each.default
    ]
    try:
        session, defaults = defaults_of("worker")
        session.quiet |= not given["verbosity"]
        session.debug |= given["traceback"]
        session.export()
        # An option that may be repeated is parsed as () if nothing sets it.
        found = {name: defaults[name] for name in unset if defaults[name] != ()}
        return evolve(options, **found).service(session)
    except UsageError as error:
        raise ConfigurationError(usage_message(error)) from error
