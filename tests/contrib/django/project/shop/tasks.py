"""The tasks of the test site. They note what they do in `DONE`."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import django
from django.tasks import task
from django.template.loader import render_to_string

from buquet import PermanentError
from buquet.contrib.django import tasks

DONE: list[Any] = []
FAR_FUTURE = datetime(2100, 1, 1, tzinfo=UTC)  # a test on the real clock may run at three


class NoStock(Exception):
    pass


@tasks.task(max_retries=1)
def thumbnail(image_id: int, width: int = 120) -> dict[str, int]:
    return {"image": image_id, "width": width}


@tasks.task
def render(template: str) -> None:
    DONE.append(render_to_string(template))


@tasks.periodic("0 3 * * *", name="nightly", timezone="UTC", starts_at=FAR_FUTURE)
@tasks.task("shop.report")
def report() -> None:
    DONE.append("report")


@task
def add(one: int, two: int) -> int:
    return one + two


@task
async def add_later(one: int, two: int) -> int:
    return one + two


@task
async def linger() -> None:
    try:
        await asyncio.sleep(60)
    except asyncio.CancelledError:
        DONE.append("cancelled")
        raise


@task
def order(item: str) -> None:
    raise NoStock(f"no {item} left")


@task
def refuse() -> None:
    raise PermanentError("never")


@task
def leave() -> None:
    raise SystemExit(3)


@task
def nest() -> None:
    raise ValueError(ValueError("inner"))


if django.VERSION >= (6, 1):  # 6.0 does not pass options on

    @task(ttl=timedelta(hours=1), max_retries=1)
    def punctual() -> None:
        DONE.append("in time")


@task
def give(value: str) -> Any:
    return {"a set": {value}, "a tuple": (value, b"bytes")}[value]


@task(takes_context=True)
def look(context: Any) -> Any:
    return [context.attempt, context.task_result.status, context.task_result.id]


@task
def note(what: str) -> None:
    DONE.append(what)


not_a_task = add.func
