"""A module whose first import never ends."""

from pathlib import Path

from events import await_gate, record

if not Path("imported once").exists():
    Path("imported once").touch()
    record("importing")
    await_gate("never opened")

ANSWER = 42
