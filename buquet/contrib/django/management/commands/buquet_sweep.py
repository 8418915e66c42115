"""The command `buquet_sweep`."""

from __future__ import annotations

from typing import Any

from attrs import asdict
from django.core.management.base import CommandError, CommandParser

from buquet.contrib.django.loading import load_site
from buquet.contrib.django.management.base import QueueCommand, worker_for_hooks
from buquet.contrib.django.outbox.backlog import Backlog
from buquet.contrib.django.site import get_queue
from buquet.sweeper import Sweeper


class Command(QueueCommand):
    """Sweeps once, where no worker runs that would."""

    help = "Expire late tasks and recover those of dead workers, once. Workers do so by themselves."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        super().add_arguments(parser)
        parser.add_argument(
            "--full",
            action="store_true",
            help="Read every batch in the queue, and repair the index.",
        )

    def handle(self, **options: Any) -> None:
        """Sweep.

        Raises:
            CommandError: if some batches could not be swept.
        """
        load_site()  # their hooks are called for what has expired
        _kept = worker_for_hooks(options["backend"])
        queue = get_queue(options["backend"])
        Backlog(queue).relay(retry_now=True)
        report = Sweeper(queue).sweep_once(full=options["full"])
        self.report(
            asdict(report, filter=lambda attribute, _: attribute.name not in ("backlog", "pruned"))
        )
        if report.errors:
            raise CommandError("Some batches could not be swept. The log names them.")
