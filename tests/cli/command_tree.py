"""The commands of the program."""

from collections.abc import Iterator
from typing import Any


def commands_of(group: Any, *path: str) -> Iterator[tuple[str, Any]]:
    """Walk the commands, those of groups under both names: `schedule add`."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands_of(command, *path, name)
        else:
            yield " ".join([*path, name]), command
