"""The command `buquet_worker`."""

from typing import Any, get_type_hints

import typer
from attrs import evolve
from django.core.management.base import CommandError

from buquet.cli.commands.worker import WorkerOptions
from buquet.cli.options import split_names
from buquet.contrib.django.management.alias import Alias
from buquet.contrib.django.worker import make_worker
from buquet.core import texts
from buquet.process import exporter
from buquet.store.names import url_of

_HINTS = get_type_hints(WorkerOptions, include_extras=True)


class Command(Alias):
    """An alias of `buquet worker`. Under `call_command`, the worker runs in the calling thread."""

    help = "Run your project's tasks until SIGTERM or Ctrl-C."
    leaves_logging_alone = False
    command = "worker"
    option_names = _HINTS.keys() - {"target"}

    def handle(self, **given: Any) -> None:
        """Run a worker."""
        given["queue_name"] = split_names(given["queue_name"]) or None
        given["types"] = split_names(given["types"])
        if given["processes"] == 0:  # as from `cpu_count() - 1`, which the command would refuse
            given["processes"] = 1
        if self._called_from_command_line or given["processes"] is not None or given["reload"]:
            self._called_from_command_line = True  # a supervisor takes over its process too
            super().handle(**given)
            return

        options = WorkerOptions(**{name: self._parsed(name, given[name]) for name in self.options})
        exporter.serve(options.metrics_port, options.metrics_host)
        worker = make_worker(given["backend"], given["queue_name"])
        worker.settings = evolve(worker.settings, **options.settings())
        say = self.stdout.write if given["verbosity"] else lambda _: None
        say(f"Serving {texts.task_types(worker.task_types)} from {url_of(worker.queue.store)}.")
        report = worker.run(burst=options.burst)
        for name, number in {**report.done, "left for later": report.left}.items():
            say(f"{name}: {number}")

    def _parsed(self, name: str, value: Any) -> Any:
        """Parse an option if it is still text."""
        parse = _HINTS[name].__metadata__[0].parser
        try:
            return parse(value) if parse and isinstance(value, str) else value
        except typer.BadParameter as error:
            raise CommandError(f"{self.options[name].opts[0]}: {error.message}") from error
