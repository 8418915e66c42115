"""The command `buquet_worker`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from datetime import timedelta
from typing import Any, get_type_hints

from attrs import evolve, fields
from django.core.management.base import CommandParser

from buquet.cli.app import main
from buquet.cli.commands.worker import WorkerOptions
from buquet.cli.options import split_names
from buquet.contrib.django.management.base import WORKER, QueueCommand, export_worker, for_argparse
from buquet.contrib.django.site import get_queue
from buquet.contrib.django.worker import make_worker
from buquet.core import texts
from buquet.process import exporter
from buquet.store.location import url_of
from buquet.testing.sandbox import confined_to, is_test_run

_DEFAULTS = {each.name: each.default for each in fields(WorkerOptions) if each.name != "target"}
"""The options of `buquet worker`, with their defaults."""


class Command(QueueCommand):
    """An alias of `buquet worker`. Under `call_command`, the worker runs in the calling thread."""

    help = "Run the tasks of this site until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options of `buquet worker`, so that `call_command` takes them as keywords."""
        super().add_arguments(parser)
        hints = get_type_hints(WorkerOptions, include_extras=True)
        for name, default in _DEFAULTS.items():
            option = hints[name].__metadata__[0]
            text = (option.help or "").replace("%", "%%")
            if default is False:
                parser.add_argument(_flag(name), action="store_true", help=text)
            else:
                parser.add_argument(
                    _flag(name),
                    action="append" if hints[name].__origin__ == list[str] | None else "store",
                    type=for_argparse(option.parser or str),
                    metavar=option.metavar,
                    default=default,
                    help=text,
                )

    def handle(self, **given: Any) -> None:
        """Run a worker."""
        options = WorkerOptions(**{name: given[name] for name in _DEFAULTS})
        given["queue_name"] = split_names(given["queue_name"])  # the site makes their handlers
        if self._called_from_command_line or options.is_supervised:
            with confined_to(get_queue(given["backend"])) if is_test_run() else nullcontext():
                export_worker(given)
                main(["worker", WORKER, *_arguments(given)])

        exporter.serve(options.metrics_port, options.metrics_host)
        worker = make_worker(given["backend"], given["queue_name"])
        worker.settings = evolve(worker.settings, **options.settings())
        served = texts.task_types(worker.task_types)
        self.say(f"Serving {served} from {url_of(worker.queue.store)}.")
        report = worker.run(burst=options.burst)
        self.report({**report.done, "left for later": report.left})


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _arguments(given: Mapping[str, Any]) -> Iterator[str]:
    """Turn Django's parsed options back into the arguments of `buquet worker`."""
    if given["traceback"]:
        yield "--debug"
    if not given["verbosity"]:
        yield "--quiet"
    for name, default in _DEFAULTS.items():
        value = given[name]
        if value is None or value == default:
            continue
        if default is False:
            yield _flag(name)
        elif isinstance(value, timedelta):
            yield f"{_flag(name)}={value.total_seconds():f}s"
        elif name in ("types", "queue_name"):
            yield f"{_flag(name)}={','.join(split_names(value) or ())}"
        else:
            yield f"{_flag(name)}={value}"
