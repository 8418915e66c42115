"""When schedules are due, and which runs are to be planned."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile
from typing import Any

import pytest

from buquet import InvalidOptions
from buquet.core.schedule import CatchUp, Schedule

START = datetime(2026, 1, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


def schedule(**fields: Any) -> Schedule:
    given = {"name": "s", "task_type": "job", "starts_at": START} | fields
    given = {"changed_at": START, "planned_until": START} | given
    return Schedule(**given)


def due_between(found: Schedule, start: datetime, end: datetime) -> list[datetime]:
    return list(takewhile(lambda each: each < end, found.after(start)))


@pytest.mark.parametrize(
    ("cron", "day", "runs"),
    [
        ("30 2 * * *", datetime(2026, 3, 29, tzinfo=UTC), 1),  # 2:30 does not exist on that day
        ("30 2 * * *", datetime(2026, 10, 25, tzinfo=UTC), 1),  # … and comes twice on this one
        ("0 * * * *", datetime(2026, 3, 29, tzinfo=UTC), 23),
        ("0 * * * *", datetime(2026, 10, 25, tzinfo=UTC), 25),
        ("0 * * * *", datetime(2026, 7, 1, tzinfo=UTC), 24),
    ],
)
def test_a_day_with_a_change_of_the_clock_has_the_right_number_of_runs(
    cron: str, day: datetime, runs: int
) -> None:
    berlin = schedule(cron=cron, timezone="Europe/Berlin")
    midnight, next_midnight = (
        datetime(day.year, day.month, day.day + more, tzinfo=berlin._zone) for more in (0, 1)
    )

    due = due_between(berlin, midnight - timedelta(seconds=1), next_midnight)

    assert len(due) == runs


def test_planning_each_minute_through_the_end_of_summer_time_plans_each_run_once() -> None:
    now = datetime(2026, 10, 25, 0, 0, tzinfo=UTC)
    hourly = schedule(cron="*/30 * * * *", timezone="Europe/Berlin", planned_until=now)
    planned: list[datetime] = []

    for _ in range(240):
        due = hourly.to_plan(now, now + 2 * MINUTE)
        if due:
            planned += due
            hourly = schedule(cron=hourly.cron, timezone=hourly.timezone, planned_until=due[-1])
        now += MINUTE

    assert len(planned) == 8
    assert {later - earlier for earlier, later in pairwise(planned)} == {30 * MINUTE}


@pytest.mark.parametrize("cron", ["30 2 * * *", "0 3 * * *", "15,45 1-3 * * *", "0 */3 * * *"])
@pytest.mark.parametrize(
    "day", [datetime(2026, 3, 29, tzinfo=UTC), datetime(2026, 10, 25, tzinfo=UTC)], ids=str
)
def test_due_times_around_dst_do_not_depend_on_query_time(cron: str, day: datetime) -> None:
    """In the second 2:15 of a night, for example, the run of 2:30 is over."""
    berlin = schedule(cron=cron, timezone="Europe/Berlin", starts_at=day - timedelta(days=1))
    known = due_between(berlin, berlin.starts_at, day + timedelta(days=1))

    for number in range(-120, 240, 20):
        now = day + number * MINUTE
        coming = due_between(berlin, now, day + timedelta(days=1))
        assert coming == [each for each in known if each > now]
        assert [*berlin.back_from(now)] == [each for each in reversed(known) if each <= now]


@pytest.mark.parametrize("when", [{"cron": "* * * * *"}, {"every_seconds": 60.0}])
@pytest.mark.parametrize(
    ("catch_up", "missed"), [(CatchUp.LATEST, 1), (CatchUp.ALL, 60), (CatchUp.NONE, 0)]
)
def test_after_an_hour_without_planning_the_missed_runs_follow_the_policy(
    when: dict[str, Any], catch_up: CatchUp, missed: int
) -> None:
    now = START + timedelta(hours=1)

    due = schedule(catch_up=catch_up, **when).to_plan(now, now + 2 * MINUTE)

    assert due[missed:] == [now + MINUTE, now + 2 * MINUTE]
    assert due[:missed] == [now - number * MINUTE for number in reversed(range(missed))]


def test_catch_up_is_capped_at_the_latest_100_runs() -> None:
    now = START + timedelta(days=365)
    often = schedule(every_seconds=1.0, catch_up=CatchUp.ALL)

    assert len(often.to_plan(now, now)) == 100


def test_a_schedule_runs_from_its_start_until_before_its_end() -> None:
    for when in ({"cron": "0 * * * *"}, {"every_seconds": 3600.0}):
        short = schedule(ends_at=START + timedelta(hours=3), **when)
        due = due_between(short, START - timedelta(days=1), START + timedelta(days=1))
        assert due == [START + timedelta(hours=number) for number in range(3)]


def test_nothing_is_planned_of_a_schedule_that_has_ended_or_is_disabled() -> None:
    now = START + timedelta(days=2)
    over = schedule(cron="@hourly", ends_at=START + timedelta(days=1), planned_until=now - MINUTE)

    assert over.to_plan(now, now + 2 * MINUTE) == []
    assert schedule(cron="* * * * *", is_enabled=False).to_plan(now, now + 2 * MINUTE) == []


def test_a_run_expires_after_its_ttl_or_when_the_next_one_is_due() -> None:
    assert schedule(cron="@daily").deadline(START) is None
    assert schedule(cron="@daily", ttl_seconds=60).deadline(START) == START + MINUTE
    assert schedule(cron="@daily", expires_at_next=True).deadline(START) == START + timedelta(1)


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"cron": "* * * * * *"}, "Write five fields"),
        ({"cron": "61 * * * *"}, "bad minute"),
        ({"cron": "0 0 31 2 *"}, "bad day-of-month"),
        ({"cron": "@often"}, "Write five fields"),
        ({}, "either cron or every"),
        ({"cron": "@daily", "every_seconds": 5}, "either cron or every"),
        ({"every_seconds": 0}, "once a second"),
        ({"every_seconds": float("nan")}, "once a second"),
        ({"cron": "@daily", "timezone": "Mars/Base"}, "no time zone 'Mars/Base'"),
        ({"cron": "@daily", "timezone": "../etc/passwd"}, "no time zone"),
        ({"cron": "@daily", "ends_at": START}, "would never run"),
        ({"cron": "@daily", "name": "a/b"}, "is not a valid schedule name"),
        ({"cron": "@daily", "name": " a"}, "is not a valid schedule name"),
        ({"cron": "@daily", "name": "a "}, "is not a valid schedule name"),
        ({"cron": "@daily", "name": "a\tb"}, "is not a valid schedule name"),
        ({"cron": "@daily", "ttl_seconds": 5, "expires_at_next": True}, "Pass one"),
        ({"cron": 5}, "is not a cron expression"),
        ({"cron": "@daily", "ttl_seconds": timedelta.max.total_seconds()}, "outside the years"),
        ({"every_seconds": timedelta(days=3_000_000).total_seconds()}, "outside the years"),
        ({"cron": "@daily", "starts_at": datetime.min.replace(tzinfo=UTC)}, "outside the years"),
    ],
)
def test_invalid_schedule_is_rejected(fields: dict[str, Any], says: str) -> None:
    with pytest.raises(InvalidOptions, match=says):
        schedule(**fields)
