"""The command `buquet_sweep`."""

from buquet.contrib.django.management.alias import Alias


class Command(Alias):
    """An alias of `buquet sweep`."""

    help = "Expire overdue tasks and recover dead workers' tasks once. Workers also do this."
    command = "sweep"
    option_names = ("full", "no_hooks")
