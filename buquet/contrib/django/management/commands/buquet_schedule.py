"""The command `buquet_schedule`."""

from typing import Any

from django.core.management.base import CommandError, CommandParser

from buquet.contrib.django.management.base import QueueCommand

SCHEDULE_ACTIONS = ("enable", "disable", "trigger", "delete")
"""The actions on a single schedule."""


class Command(QueueCommand):
    """An alias of `buquet schedule`."""

    help = "List or change schedules, or save the schedules that your code declares (sync)."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the arguments."""
        super().add_arguments(parser)
        parser.add_argument(
            "action", nargs="?", default="list", choices=("list", "sync", *SCHEDULE_ACTIONS)
        )
        parser.add_argument("name", nargs="?", help="Which schedule to change.")
        parser.add_argument(
            "--prune",
            action="store_true",
            help="With sync, delete schedules that are no longer declared.",
        )

    def handle(self, **given: Any) -> None:
        """Perform the action."""
        action = given["action"]
        name = given["name"]
        if (action in SCHEDULE_ACTIONS) != (name is not None):
            raise CommandError(
                f"A schedule name is required for {', '.join(SCHEDULE_ACTIONS)}, "
                "and not allowed otherwise."
            )
        arguments = ["schedule", action]
        if name is not None:
            arguments += ["--", name]
        if action == "sync" and given["prune"]:
            arguments.append("--prune")
        # A module that only workers can import must not prevent the other actions.
        self.needs_tasks = action in ("sync", "trigger")
        is_silent = not given["verbosity"] and action not in ("list", "trigger")
        self.run_buquet(arguments, given, is_silent=is_silent)
