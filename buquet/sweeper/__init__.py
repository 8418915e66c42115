"""The sweeper: expires late tasks, and recovers the tasks of dead workers."""

from buquet.sweeper.sweeper import Sweeper, SweepReport

__all__ = ["SweepReport", "Sweeper"]
