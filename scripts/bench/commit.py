"""Large commits of Django and SQLAlchemy, on SeaweedFS over HTTPS at twice the usual distance."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from time import perf_counter

import django
from django.conf import settings as django_settings
from django.core.management import call_command
from django.db import transaction
from django.test import modify_settings
from sqlalchemy.orm import Session

from buquet.contrib import django as on_django
from buquet.contrib import sqlalchemy as on_sqlalchemy
from buquet.contrib.django.outbox import table
from scripts.bench.figures import Figure, at_most
from scripts.bench.s3_site import Site, https_site, wait_for_connections_to_close
from scripts.bench.settings import Settings, folder

CALLS = 100
OUTBOX_CALLS = 400
PLAIN_SUBMITS = 20


def measure(settings: Settings) -> Iterator[Figure]:
    """Compare commits with plain submits, in turns. Then count what the outbox stores in time."""
    with https_site(2 * settings.latency_ms) as place, folder() as home:
        _set_up_django(place, home)
        _submit_one_by_one()  # loads boto3
        yield from _compare(settings, "Django", _commit_in_django)
        yield from _compare(settings, "SQLAlchemy", _commit_in_sqlalchemy)
        with modify_settings(INSTALLED_APPS={"append": table.APP_MODULE}):
            call_command("migrate", table.TABLE_NAME, verbosity=0)
            runs = tuple(_stored_through_outbox(OUTBOX_CALLS) for _ in range(settings.runs))
            what = f"of {OUTBOX_CALLS} calls with the outbox, stored when the commit returns"
            yield Figure(what=what, unit="tasks", runs=runs)


def _compare(settings: Settings, name: str, commit: Callable[[int], None]) -> Iterator[Figure]:
    """Compare commits on new and on open connections with plain submits on an open one."""
    submits = []
    commits: dict[str, list[float]] = {"new": [], "open": []}
    for _ in range(settings.runs):
        wait_for_connections_to_close()
        commits["new"].append(_seconds(partial(commit, CALLS)))
        commits["open"].append(_seconds(partial(commit, CALLS)))
        submits.append(_seconds(_submit_one_by_one) / PLAIN_SUBMITS)
    for state, runs in commits.items():
        what = f"{name}: a commit with {CALLS} calls on {state} connections"
        multiples = tuple(whole / one for whole, one in zip(runs, submits, strict=True))
        yield Figure(what=what, unit="s", runs=tuple(runs))
        yield Figure(what=f"{what} / a plain submit", unit="x", runs=multiples, aim=at_most(30))


def _seconds(act: Callable[[], None]) -> float:
    begun = perf_counter()
    act()
    return perf_counter() - begun


def _set_up_django(place: Site, home: Path) -> None:
    backend = {
        "BACKEND": "buquet.contrib.django.backend.BuquetBackend",
        "OPTIONS": {"url": place.server.url(), "endpoint_url": place.server.endpoint},
    }
    django_settings.configure(
        INSTALLED_APPS=["buquet.contrib.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": home / "site.db"}},
        TASKS={"default": backend},
    )
    django.setup()


def _submit_one_by_one() -> None:
    for number in range(PLAIN_SUBMITS):
        on_django.get_queue().submit("job", number)


def _commit_in_django(calls: int) -> None:
    with transaction.atomic():
        for number in range(calls):
            on_django.submit_on_commit(("job", number))


def _commit_in_sqlalchemy(calls: int) -> None:
    queue = on_django.get_queue()
    with Session() as session, session.begin():
        for number in range(calls):
            on_sqlalchemy.submit_on_commit(("job", number), session=session, queue=queue)


def _stored_through_outbox(calls: int) -> int:
    _commit_in_django(calls)
    left: int = table.rows("default").delete()[0]
    return calls - left
