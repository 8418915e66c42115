"""Lets an app tell the test what it does, and wait for the test."""

import json
import os
import time
from pathlib import Path


def record(event, **fields):
    line = json.dumps({"event": event, "pid": os.getpid(), **fields})
    with Path("events.jsonl").open("a") as file:
        file.write(f"{line}\n")


def await_gate(name):
    while not Path(f"gate-{name}").exists():
        time.sleep(0.02)
