"""0.11 would pass strings in place of unannotated values, so it must leave such tasks alone."""

import json
from datetime import timedelta
from uuid import UUID

import pytest

from buquet import Registry, Worker
from buquet.client import capture
from buquet.outbox import rows
from tests.released.code import ROOT, released_package, run_program

ID = UUID(int=7)

OLD_WORKER = """
import sys
from contextlib import suppress
from buquet import BuquetError, Registry, Sweeper, Worker, connect

tasks = Registry()
tasks.task("show")(lambda value: print(repr(value)))
queue = connect(sys.argv[1])
with suppress(BuquetError):
    queue.schedules.trigger("often")
queue.schedules.plan(3600)
Sweeper(queue).sweep_once()
Worker(queue, tasks).run(burst=True)
"""

OLD_RELAY = """
import sys
from buquet import connect
from buquet.client.submit import unique
from buquet.outbox import rows

queue = connect(sys.argv[1])
row = rows.Row(1, queue.now(), "default", "show", "", sys.argv[2], "", None)
try:
    unique.store(queue.ledger, rows.decode(row, queue.intake)[0])
except TypeError as error:
    print(error)
"""


@pytest.fixture
def tasks(queue):
    registry = Registry()
    registry.bind(queue)
    return registry


@pytest.fixture
def show(tasks):
    return tasks.task("show")(lambda value: f"{value!r}")


def test_0_11_leaves_typed_tasks_and_schedules_to_a_newer_worker(tasks, show, queue, url):
    show.using(unique="key").submit("replaced")
    typed = [
        show.submit(ID),
        show.submit([ID, "x" * 100_000]),
        show.using(unique="key", on_conflict="replace").submit(ID),
        *show.submit_many([{"value": "in the same batch"}, {"value": ID}]),
    ]
    queue.schedules.save("often", show.prepare(ID), every=timedelta(seconds=30))
    typed.append(queue.schedules.trigger("often"))
    show.submit("plain")
    before = {task.id for task in queue.list(limit=None)}

    printed = run_program(released_package("066261b7"), OLD_WORKER, url)

    assert printed == "'plain'"
    assert {task.id for task in queue.list(limit=None)} == before
    planned = [task for task in queue.list(limit=None) if task.scheduled_for]
    assert {queue.ledger.batch(task.batch_id).requires[-1] for task in planned} == {"typed-text"}
    Worker(queue, tasks).drain()
    assert [repr(ID) in queue.get(task.id).output for task in typed].count(True) == len(typed) - 1


def test_0_11_refuses_to_forward_a_typed_outbox_row(show, queue, url):
    columns, _ = rows.encode(capture.capture(queue, show.prepare(ID)).item, queue.now())

    printed = run_program(released_package("066261b7"), OLD_RELAY, url, columns["call"])

    assert "needs buquet 0.12" in printed
    assert json.loads(columns["call"])["input"] == {"value": str(ID)}
    assert not list(queue.list())


ANNOTATED_WORKER = """
import sys
from buquet import Registry, Worker, connect

tasks = Registry()


@tasks.task("show")
def show(id: str, data: bytes):
    print(repr([id, data]))


Worker(connect(sys.argv[1]), tasks).drain()
"""


def test_0_12_passes_text_where_an_annotated_parameter_was_given_another_type(tasks, url):
    @tasks.task("show")
    def show(id: str, data: bytes): ...

    show.submit(ID, b"a")

    printed = run_program(released_package("aedc7271"), ANNOTATED_WORKER, url)

    assert printed == repr([str(ID), "YQ=="])


UNANNOTATED_PRODUCER = """
import sys
from datetime import date
from uuid import UUID
from buquet import Registry, connect

tasks = Registry()
tasks.bind(connect(sys.argv[1]))
show = tasks.task("show")(lambda id, details, plain, **more: None)
show.submit(UUID(int=7), {"day": date(2030, 1, 31)}, UUID(int=7), data=b"a")
"""

WORKER_WITH_JSON_ANNOTATIONS = """
import sys
from buquet import Registry, Worker, connect

tasks = Registry()


@tasks.task("show")
def show(id: str, details: dict, plain, **more: str):
    print(repr([id, details, plain, more]))


Worker(connect(sys.argv[1]), tasks).drain()
"""


@pytest.mark.parametrize("producer", ["0.12", "current"])
def test_annotated_worker_gets_text_from_an_unannotated_producer_as_on_0_12(url, producer):
    packages = {"0.12": released_package("aedc7271"), "current": ROOT}
    printed = {}

    for name, worker in packages.items():
        run_program(packages[producer], UNANNOTATED_PRODUCER, url)
        printed[name] = run_program(worker, WORKER_WITH_JSON_ANNOTATIONS, url)

    assert printed["0.12"] == repr([str(ID), {"day": "2030-01-31"}, ID, {"data": "YQ=="}])
    assert printed["current"] == printed["0.12"]
