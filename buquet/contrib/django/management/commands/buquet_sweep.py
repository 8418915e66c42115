"""The command `buquet_sweep`."""

from contextlib import nullcontext
from typing import Any

from attrs import asdict
from django.core.management.base import CommandError, CommandParser

from buquet.cli.output import show
from buquet.client.queue import Queue
from buquet.client.sandbox import is_test_run
from buquet.contrib.django.default_store import require_store_for_command
from buquet.contrib.django.loading import load_site
from buquet.contrib.django.management.base import QueueCommand, worker_for_sweep_hooks
from buquet.contrib.django.outbox.relay import backlog_of
from buquet.contrib.django.site import get_queue
from buquet.process.exits import INTERRUPTED, exit_watchdog
from buquet.process.stopping import stop_sweep_on_signal
from buquet.sweeper.sweeper import sweeper_for_command


class Command(QueueCommand):
    """Sweeps once, for sites without a running worker."""

    help = "Expire overdue tasks and recover dead workers' tasks once. Workers also do this."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        super().add_arguments(parser)
        parser.add_argument(
            "--full",
            action="store_true",
            help="Read every batch in the queue, and repair the index.",
        )
        parser.add_argument(
            "--no-hooks",
            action="store_true",
            help="Don't call the hooks of the tasks that this ends, here or in workers.",
        )

    def handle(self, **options: Any) -> None:
        """Relay the outbox, sweep the queue, and print the counts."""
        load_site()  # the sweep calls the site's hooks
        _kept = worker_for_sweep_hooks(options["backend"])
        queue = get_queue(options["backend"])
        require_store_for_command(queue, "sweep")
        with queue.hooks.skipping() if options["no_hooks"] else nullcontext():
            self._sweep(queue, options)

    def _sweep(self, queue: Queue, options: dict[str, Any]) -> None:
        with queue.inspector.collecting_expired_ids() as expired_ids:  # as in `buquet sweep`
            backlog_of(queue).relay(retry_now=True)
        if self._called_from_command_line and not is_test_run():
            exit_watchdog.start()
        shows_progress = self._called_from_command_line and options["verbosity"]
        progress = show.progress(None) if shows_progress else nullcontext()
        with stop_sweep_on_signal(queue.store.clock) as stop, progress as advance:
            sweeper = sweeper_for_command(queue, stop, on_progress=advance)
            report = sweeper.sweep_once(full=options["full"], stop=stop)
        report.expired += len(expired_ids)
        self.report(
            asdict(report, filter=lambda attribute, _: attribute.name not in ("backlog", "pruned"))
        )
        note = sweeper.describe_unfinished(report)
        if stop and stop.is_set():
            raise CommandError(note, returncode=INTERRUPTED)
        if note and options["verbosity"]:
            self.stderr.write(note)
        if report.errors:
            raise CommandError("Some batches could not be swept. The log names them.")
