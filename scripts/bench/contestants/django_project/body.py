"""What the task does on every queue: it notes its times in a file that the benchmark reads."""

import threading
from pathlib import Path
from time import perf_counter

TICK = 0.05


def run(phase: str, number: int, submitted_at: float) -> None:
    """Note the task's times. While the phase has a `.hold` file, keep running."""
    started_at = perf_counter()
    hold = Path(f"{phase}.hold")
    if hold.exists():
        _append(f"{phase}.held", f"{number}")
        while hold.exists():
            threading.Event().wait(TICK)
    _append(f"{phase}.finished", f"{number} {submitted_at} {started_at} {perf_counter()}")


def _append(name: str, line: str) -> None:
    with Path(name).open("a", encoding="utf-8") as notes:
        notes.write(f"{line}\n")
