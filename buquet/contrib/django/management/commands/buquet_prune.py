"""The command `buquet_prune`."""

from typing import Any

from attrs import asdict
from django.core.management.base import CommandError, CommandParser

from buquet.cli.options import split_names
from buquet.contrib.django.default_store import require_store_for_command
from buquet.contrib.django.management.base import (
    QueueCommand,
    submit_outbox_before_prune,
)
from buquet.contrib.django.site import get_queue
from buquet.core.times import parse_duration


class Command(QueueCommand):
    """Deletes old tasks."""

    help = "Delete old finished tasks."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        super().add_arguments(parser)
        parser.add_argument(
            "--older-than",
            required=True,
            metavar="DURATION",
            help="Minimum time since a task last changed: 7d, 12w. At least a day.",
        )
        parser.add_argument(
            "--status",
            type=split_names,
            action="extend",
            metavar="STATUS,...",
            help="Only these statuses, such as completed. [default: all final statuses]",
        )
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="Show what would be deleted, without deleting it.",
        )

    def handle(self, **options: Any) -> None:
        """Prune the queue, and print the counts."""
        # `call_command` passes its keywords on without parsing them.
        age = options["older_than"]
        older_than = parse_duration(age) if isinstance(age, str) else age
        queue = get_queue(options["backend"])
        require_store_for_command(queue, "prune")
        if not options["dry_run"]:
            submit_outbox_before_prune(queue)
        report = queue.prune(
            older_than=older_than,
            status=split_names(options["status"]),
            dry_run=options["dry_run"],
        )
        self.report(asdict(report))
        if report.errors:
            raise CommandError("Some batches could not be read. The log names them.")
