"""The command `buquet_worker`."""

from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, get_type_hints

import typer
from attrs import evolve, fields
from django.core.management.base import CommandError, CommandParser

from buquet.cli.app import app
from buquet.cli.commands.worker import WorkerOptions
from buquet.cli.options import split_names
from buquet.cli.session import Site, within
from buquet.client.sandbox import children_confined_to, is_test_run
from buquet.contrib.django.management import base
from buquet.contrib.django.site import get_queue
from buquet.contrib.django.worker import make_worker
from buquet.core import texts
from buquet.core.iterables import as_tuple
from buquet.process import exporter
from buquet.process.exits import run_and_exit
from buquet.store.names import url_of

_WORKER_OPTION_DEFAULTS = {
    each.name: each.default for each in fields(WorkerOptions) if each.name != "target"
}
"""The options of `buquet worker`, with their defaults."""

_HINTS = get_type_hints(WorkerOptions, include_extras=True)


class Command(base.QueueCommand):
    """An alias of `buquet worker`. Under `call_command`, the worker runs in the calling thread."""

    help = "Run your project's tasks until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options of `buquet worker`, so that `call_command` takes them as keywords."""
        super().add_arguments(parser)
        for name, default in _WORKER_OPTION_DEFAULTS.items():
            flag = f"--{name.replace('_', '-')}"
            option = _HINTS[name].__metadata__[0]
            text = (option.help or "").replace("%", "%%")
            if default is False:
                parser.add_argument(flag, action="store_true", help=text)
            else:
                parser.add_argument(
                    flag,
                    action="append" if _HINTS[name].__origin__ == list[str] | None else "store",
                    type=base.as_argparse_type(option.parser or str),
                    metavar=option.metavar,
                    default=default,
                    help=text,
                )

    def handle(self, **given: Any) -> None:
        """Run a worker."""
        given["queue_name"] = split_names(given["queue_name"])
        given["types"] = as_tuple(given["types"])
        chosen = {
            name: _parsed(name, given[name])
            for name in _WORKER_OPTION_DEFAULTS
            if given[name] != _WORKER_OPTION_DEFAULTS[name]
        }
        if given["queue_name"] == ():  # `buquet worker` would refuse it
            del chosen["queue_name"]
        options = WorkerOptions(**chosen)
        if self._called_from_command_line or options.is_supervised:
            flags = ["--debug"] if given["traceback"] else []
            if not given["verbosity"]:
                flags.append("--quiet")
            with (
                children_confined_to(get_queue(given["backend"]))
                if is_test_run()
                else nullcontext()
            ):
                run_and_exit(partial(_run_buquet_worker, given, flags, chosen))

        exporter.serve(options.metrics_port, options.metrics_host)
        worker = make_worker(given["backend"], given["queue_name"])
        worker.settings = evolve(worker.settings, **options.settings())
        served = texts.task_types(worker.task_types)
        self.say(f"Serving {served} from {url_of(worker.queue.store)}.")
        report = worker.run(burst=options.burst)
        self.report({**report.done, "left for later": report.left})


def _run_buquet_worker(
    given: Mapping[str, Any], flags: list[str], options: Mapping[str, Any]
) -> None:
    """Run the command `buquet worker` with command-line `flags` and already parsed `options`.

    `options` bypass the command's parsers, which would refuse values that `call_command` accepts.
    Other options come from the environment and the configuration file. The store is that of the
    backend in Django's options, `given`.
    """
    program: Any = typer.main.get_command(app)
    command = program.commands["worker"]
    callback = command.callback
    command.callback = lambda **parsed: callback(**{**parsed, **options})
    site = Site(
        get_queue(given["backend"]),
        base.WORKER_IMPORT_PATH,
        set_environment=partial(base.set_worker_environment, given),
    )
    with within(site):
        program(["worker", base.WORKER_IMPORT_PATH, *flags])


def _parsed(name: str, value: Any) -> Any:
    """Parse an option that is still text, since `call_command` doesn't parse its keywords."""
    parse = _HINTS[name].__metadata__[0].parser
    try:
        return parse(value) if parse and isinstance(value, str) else value
    except typer.BadParameter as error:
        raise CommandError(f"{name}: {error.message}") from error
