"""System checks for the schedules that a site declares."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core import checks
from django.utils.module_loading import autodiscover_modules

from buquet.contrib.django.site import tasks

_UTC = ("UTC", "GMT", "UCT", "Universal", "Zulu")


def check_time_zones(**_: Any) -> list[checks.CheckMessage]:
    """Warn of cron lines that run in UTC on a site whose authors think in another zone."""
    zone = settings.TIME_ZONE
    if not zone or zone.removeprefix("Etc/") in _UTC:
        return []
    with suppress(Exception):  # a module that only workers can import must not block `migrate`
        autodiscover_modules("tasks")
    return [
        checks.Warning(
            f"Schedule {each.name!r} runs at {line!r} in UTC, but TIME_ZONE is {zone!r}.",
            hint="Pass timezone=settings.TIME_ZONE to @tasks.periodic, or timezone='UTC' to keep "
            "its times.",
            id="buquet.W002",
        )
        for each in tasks.schedules.values()
        if (line := each.options.get("cron"))
        and "TZ=" not in line
        and "timezone" not in each.options
    ]
