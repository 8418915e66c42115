"""State that threads share stays correct when they use it at the same moment.

Most of these races need free-threaded Python and more than one core.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

from buquet import Worker
from buquet.events.hooks import HookCallers
from buquet.handlers.hooks import TaskHooks
from buquet.testing.conformance import at_once
from buquet.worker.jobs import Claim, note_cancel_requests

THREADS = 4


@contextmanager
def repeating(act):
    """Call `act` over and over in another thread during the block."""
    has_begun = threading.Event()
    is_over = threading.Event()

    def repeat():
        has_begun.set()
        while not is_over.is_set():
            act()

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(repeat)
        try:
            has_begun.wait(30)
            yield
        finally:
            is_over.set()
        result.result()


def add_and_remove(mapping, value):
    mapping["other"] = value
    del mapping["other"]


def test_hooks_are_queued_while_other_workers_start_and_stop(queue):
    hooks = queue.hooks
    callers = HookCallers(lambda: None)
    hooks.workers.update(dict.fromkeys("abcdefgh", callers))

    with repeating(lambda: add_and_remove(hooks.workers, callers)):
        for _ in range(10_000):
            hooks.call_later([print])

    assert len(hooks.pending) == 10_000


def test_expiry_hooks_are_found_while_other_workers_start_and_stop(queue):
    running = queue.reporter.running
    hooks = TaskHooks()
    running.update(dict.fromkeys("abcdefgh", hooks))

    with repeating(lambda: add_and_remove(running, hooks)):
        assert not any(queue.reporter.has_expiry_hooks("job") for _ in range(5000))


def test_worker_counts_the_commits_of_all_its_threads(world):
    worker = world.worker()
    commits = []
    worker.queue.submit("ok")
    worker.queue.ledger.observers.append(commits.append)
    worker.drain()
    run = worker._new_run()

    def count(_):
        for _ in range(2500):
            run.registration._count(commits[-1])

    at_once(count, THREADS)

    [ended] = run.heartbeat._ended_per_minute(worker.queue.now())
    assert run.registration.report().done["completed"] == ended.completed == THREADS * 2500


def test_simultaneous_cancel_requests_all_reach_their_claims(queue):
    tasks = queue.submit_many([("job", number) for number in range(2)])
    request = SimpleNamespace(event="cancel requested")
    commits = [SimpleNamespace(revisions=[(task, request)]) for task in tasks]
    claims = [Claim(task, claimed_at=0) for task in tasks * 10_000]

    at_once(lambda number: note_cancel_requests(claims, commits[number]), len(commits))

    assert all(claim.cancel_requested for claim in claims)


def test_parallel_drains_leave_a_concurrency_limit_unchanged(queue):
    worker = Worker(queue, check=False)
    worker.task("job", concurrency=THREADS)(lambda _: None)
    task = queue.submit("job")
    worker.drain()
    claims = worker._run.claims

    def take_and_give_back_room(_):
        for _ in range(1000):
            with claims.room_for(task, None):
                pass

    at_once(take_and_give_back_room, THREADS)

    limit = worker._registry.usage.limit_of(worker._registry.handler_of(task))
    assert limit.room(0) == THREADS
