"""The command `buquet_schedule`."""

from contextlib import suppress
from typing import Any

from django.core.management.base import CommandError, CommandParser

from buquet.client.schedule_sync import sync_schedules
from buquet.contrib.django.default_store import require_store_for_command
from buquet.contrib.django.loading import load_site
from buquet.contrib.django.management.base import QueueCommand
from buquet.contrib.django.site import get_queue
from buquet.contrib.django.worker import make_worker
from buquet.core.schedule import why_no_next_run
from buquet.core.times import rfc3339

SCHEDULE_ACTIONS = ("enable", "disable", "trigger", "delete")
"""The actions on a single schedule. Each is a method of `queue.schedules`."""


class Command(QueueCommand):
    """Lists, syncs and changes schedules."""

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

    def handle(self, **options: Any) -> None:
        """Perform the action, then list the schedules. `trigger` prints the task's id instead."""
        action = options["action"]
        name = options["name"]
        if (action in SCHEDULE_ACTIONS) != (name is not None):
            raise CommandError(
                f"A schedule name is required for {', '.join(SCHEDULE_ACTIONS)}, "
                "and not allowed otherwise."
            )
        queue = get_queue(options["backend"])
        require_store_for_command(queue, "schedule")
        if action == "trigger":
            load_site()  # for the defaults and middleware of a submit
            self.stdout.write(queue.schedules.trigger(name).id)
            return
        if action == "sync":
            declarations = make_worker(options["backend"]).declarations()
            for deleted in sync_schedules(queue, declarations, prune=options["prune"]).deleted:
                self.stderr.write(f"{deleted}: deleted")
        elif action in SCHEDULE_ACTIONS:
            with suppress(Exception):  # a module that only workers can import must not prevent it
                load_site()  # for the hooks of the runs that it cancels
            getattr(queue.schedules, action)(name)
        if action != "list" and not options["verbosity"]:
            return
        now = queue.now()
        schedules = list(queue.schedules)
        if not schedules:
            hint = "" if action == "sync" else " Run sync to save those declared in code."
            self.stderr.write(f"There are no schedules.{hint}")
        for schedule in schedules:
            due = schedule.next_run(now)
            state = f"next at {rfc3339(due)}" if due else why_no_next_run(schedule)
            zone = f"\t{schedule.timezone}" if schedule.cron else ""
            task = schedule.task_name if schedule.beat else schedule.task_type
            self.stdout.write(f"{schedule.name}\t{task}\t{state}{zone}")
