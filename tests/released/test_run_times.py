"""A handler's time belongs to its attempt, also if 0.5 makes the next one."""

from datetime import timedelta

from buquet import Worker, connect
from buquet.core import timing
from buquet.testing import FakeClock
from tests.released.code import released_package, run_program
from tests.support.commands import run_on

AGAIN = """
import sys
from buquet import Worker, connect
from buquet.testing import FakeClock

url, archived, replayed = sys.argv[1:]
clock = FakeClock()
clock.advance(3600)
queue = connect(url, clock=clock)
queue.archive(archived)
queue.replay(replayed)
worker = Worker(queue)
worker.task("job")(lambda input: clock.advance(3) and None)
worker.drain()
"""


def test_an_attempt_of_0_5_does_not_show_the_time_of_an_earlier_one(tmp_path):
    def handler(input):
        clock.advance(0.022)
        raise OSError

    def slow_middleware(context):
        clock.advance(0.1)
        yield

    clock = FakeClock()
    url = f"sqlite:///{tmp_path}/queue.db"
    with connect(url, clock=clock) as queue:
        worker = Worker(queue)
        worker.task("job")(handler)
        worker.middleware(slow_middleware)
        ids = [queue.submit("job", max_retries=retries).id for retries in (0, 0, 1)]
        worker.drain()

        run_program(released_package("85f78b7e"), AGAIN, url, *ids[:2])

        ran = [timing.ran(queue.get(task_id), queue.now()) for task_id in ids]
        assert ran == [timedelta(seconds=seconds) for seconds in (0.022, 3, 3)]
        assert "\nran: 22ms\n" in run_on(queue, "status", ids[0]).stdout
