"""Decides what a worker lists, reads and claims. Start reading in `scheduler.py`."""

from buquet.worker.scheduler.limits.usage import Usage
from buquet.worker.scheduler.scheduler import Scheduler

__all__ = ["Scheduler", "Usage"]
