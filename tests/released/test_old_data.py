"""This code reads what earlier releases stored in rare cases, which their recordings lack."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from uuid import UUID

from buquet import Limit, Registry, Sweeper, Worker
from buquet.core import timing
from tests.released.code import released_package, run_program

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

LATE_PLANNER = """
import sys
from datetime import UTC, datetime, timedelta
from buquet import connect
from buquet.testing import FakeClock

due = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1)
with connect(sys.argv[1], clock=FakeClock(due - timedelta(hours=1))) as earlier:
    earlier.schedules.save("daily", "size", "abc", every=timedelta(days=1), starts_at=due)
connect(sys.argv[1]).schedules.plan()
print(due.isoformat())
"""

SLOW_WORKER = """
import sys
from buquet import Worker, connect
from buquet.testing import FakeClock

clock = FakeClock()
queue = connect(sys.argv[1], clock=clock)
worker = Worker(queue)
worker.task("job")(lambda input: clock.advance(3) and None)
print(queue.submit("job").id)
worker.drain()
"""

LIMITED_PRODUCER = """
import sys
from buquet import Limit, Worker, connect

queue = connect(sys.argv[1])
Worker(queue).task("call", limit=Limit("api", concurrency=1, per="key"))(lambda input: None)
queue.submit("call", {"key": 1})
queue.submit_many([("call", {"key": 1})] * 2)
"""


def test_a_task_of_0_1_gets_a_large_result(queue, old):
    task_id = old("0edb16a", "queue.submit('echo', 'x' * 70_000).id")
    worker = Worker(queue)
    worker.task("echo")(lambda input: input)

    worker.drain()
    queue.archive(task_id)

    task = queue.get(task_id)
    assert task.input == task.output == "x" * 70_000


def test_a_running_unique_task_of_0_1_gets_a_follow_up(queue, old):
    old("d3d177b", "queue.submit('save', 1, unique='page')")
    worker, inputs = Worker(queue), []

    @worker.task("save")
    def save(input):
        inputs.append(input)
        if input == 1:
            queue.submit("save", 2, unique="page", on_conflict="debounce")

    worker.drain(raise_errors=True)

    assert inputs == [1, 2]


def test_a_unique_key_of_0_1_is_reused_for_a_limited_task_that_waits(queue, old):
    old("d3d177b", "queue.cancel(queue.submit('save', 1, unique='page').id)")
    first = old("d3d177b", "queue.submit('load').id")
    worker = Worker(queue, check=False)
    worker.task("save", limit=Limit("one", concurrency=1))(lambda input: input)

    task = queue.submit("save", 2, unique="page", depends_on=first)
    Sweeper(queue).sweep_once(full=True)
    worker.drain()
    assert queue.get(task.id).attempt == 0

    worker.task("load")(lambda input: None)
    worker.drain()
    assert queue.get(task.id).result() == 2


def test_tasks_of_0_2_share_their_limit_with_new_ones(queue, url):
    run_program(released_package("0c7f0d2"), LIMITED_PRODUCER, url)
    limit = Limit("api", concurrency=1, per="key")
    worker, rival = Worker(queue), Worker(queue)
    rival.task("call", limit=limit)(lambda input: "rival")
    queue.submit("call", {"key": 1}, priority=1)

    @worker.task("call", limit=limit)
    def call(input):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(rival.drain).result()
        return "first"

    worker.drain(raise_errors=True)

    assert [task.output for task in queue.list()] == ["first"] * 4


def test_the_run_time_of_an_attempt_of_0_5_follows_from_its_history(queue, url):
    task_id = run_program(released_package("85f78b7e"), SLOW_WORKER, url)

    assert timing.ran(queue.get(task_id), queue.now()) == timedelta(seconds=3)


def test_a_run_that_0_8_planned_late_has_its_planned_time(queue, url):
    due = run_program(released_package("f10c27e3"), LATE_PLANNER, url)

    assert [task.scheduled_for.isoformat() for task in queue.list()] == [due]


def test_json_annotations_get_text_from_an_unannotated_producer_of_0_12(queue, url):
    run_program(released_package("aedc7271"), UNANNOTATED_PRODUCER, url)
    tasks, calls = Registry(), []

    @tasks.task("show")
    def show(id: str, details: dict, plain, **more: str):
        calls.append([id, details, plain, more])

    Worker(queue, tasks).drain()

    assert calls == [[str(UUID(int=7)), {"day": "2030-01-31"}, UUID(int=7), {"data": "YQ=="}]]
