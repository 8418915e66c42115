"""Submits tasks one by one, as a web process does: `python -m producer PHASE COUNT GAP`."""

import argparse
import random
import threading
from importlib import import_module
from time import perf_counter

import django
from django.conf import settings


def main() -> None:
    """Submit the tasks."""
    parser = argparse.ArgumentParser()
    parser.add_argument("phase")
    parser.add_argument("count", type=int)
    parser.add_argument("gap", type=float, help="the mean number of seconds between submits")
    given = parser.parse_args()
    django.setup()
    submit = import_module(f"{settings.APP}.tasks").submit
    # The first submit connects, which would otherwise count towards a measured task's latency.
    submit(phase="connect", number=0, submitted_at=perf_counter())
    for number in range(given.count):
        if given.gap:
            # A fixed gap would meet a polling worker at the same point of its cycle every time.
            threading.Event().wait(given.gap * random.uniform(0.5, 1.5))
        submit(phase=given.phase, number=number, submitted_at=perf_counter())


if __name__ == "__main__":
    main()
