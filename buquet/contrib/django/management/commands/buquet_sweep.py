"""The command `buquet_sweep`."""

from __future__ import annotations

from typing import Any

from attrs import asdict
from django.core.management.base import CommandError, CommandParser

from buquet.contrib.django.loading import load_site
from buquet.contrib.django.management.base import QueueCommand, worker_for_sweep_hooks
from buquet.contrib.django.outbox.backlog import Backlog
from buquet.contrib.django.site import get_queue
from buquet.sweeper.standalone import StandaloneSweeper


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

    def handle(self, **options: Any) -> None:
        """Relay the outbox, sweep the queue, and print the counts."""
        load_site()  # the sweep calls the site's hooks
        _kept = worker_for_sweep_hooks(options["backend"])
        queue = get_queue(options["backend"])
        Backlog(queue).relay(retry_now=True)
        report = StandaloneSweeper(queue).sweep_once(full=options["full"])
        self.report(
            asdict(report, filter=lambda attribute, _: attribute.name not in ("backlog", "pruned"))
        )
        if report.errors:
            raise CommandError("Some batches could not be swept. The log names them.")
