"""What the task does on every queue: a fixed amount of pure Python, which takes about 50 ms."""

import sys
import threading
from pathlib import Path
from time import perf_counter

ITERATIONS = 400_000
TICK = 0.002


def run(number: int) -> None:
    """Do the work, and note its times and whether the GIL is on. First wait for `hold` to go."""
    hold = Path("hold")
    if hold.exists():
        _append("held", f"{number}")
        while hold.exists():
            threading.Event().wait(TICK)
    started_at = perf_counter()
    _compute()
    finished_at = perf_counter()
    has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
    _append("finished", f"{number} {started_at} {finished_at} {has_gil}")


def _compute() -> int:
    total = 0
    for number in range(ITERATIONS):
        total += number * number % 7
    return total


def _append(name: str, line: str) -> None:
    with Path(name).open("a", encoding="utf-8") as notes:
        notes.write(f"{line}\n")
