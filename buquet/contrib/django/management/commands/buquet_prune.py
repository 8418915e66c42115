"""The command `buquet_prune`."""

from buquet.contrib.django.management.alias import Alias


class Command(Alias):
    """An alias of `buquet prune`."""

    help = "Delete old finished tasks."
    command = "prune"
    option_names = ("older_than", "status", "dry_run")
    needs_tasks = False
