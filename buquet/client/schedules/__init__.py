"""Recurring tasks: their definitions, and the runs that are planned from them."""

lazy from buquet.client.schedules.schedules import (
    Periodic,
    PeriodicOptions,
    ScheduleOptions,
    Schedules,
)

__all__ = ["Periodic", "PeriodicOptions", "ScheduleOptions", "Schedules"]
