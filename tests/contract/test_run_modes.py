"""Generated programs end alike under `drain`, in immediate and eager mode, and on a worker.

The test modes also run them in the order of a model: by priority, due time, then order of submit.
"""

import random
from contextlib import suppress
from datetime import timedelta
from itertools import count

import pytest
from attrs import define, field

from buquet import Registry, RetryableError, RetryPolicy, Worker, connect
from buquet.testing import FakeClock
from tests.contract.ways import over
from tests.support.marks import heavy

TYPES = ("a", "b", "c")
BACKOFF = RetryPolicy(initial_seconds=10)


@define
class Node:
    """A task. It fails some attempts, and submits its children in the one that succeeds."""

    name: int
    task_type: str
    priority: int
    delay: int
    failures: int
    retry_delay: int | None
    needs: list[int]
    """Earlier siblings."""
    is_unique: bool
    children: list[Node] = field(factory=list)


class Program:
    MAX_RETRIES = 2

    def __init__(self, seed):
        self.chance, self.nodes = random.Random(seed), []
        self.root = Node(0, "a", 0, 0, 0, 0, [], is_unique=False)
        self.nodes.append(self.root)
        self.root.children = self._siblings(6, depth=2)

    def _siblings(self, most, depth):
        choice, made = self.chance.choice, []
        for _ in range(self.chance.randint(most // 2, most)):
            node = Node(
                name=len(self.nodes),
                task_type=choice(TYPES),
                priority=choice([0, 0, 0, 1, -1]),
                delay=choice([0, 0, 0, 10, 20, 86400]),
                failures=choice([0, 0, 0, 1, 2, 3]),
                retry_delay=choice([None, 0, 10, 30]),
                needs=[each.name for each in made if self.chance.random() < 0.15],
                is_unique=self.chance.random() < 0.1,
            )
            self.nodes.append(node)
            made.append(node)
            node.children = self._siblings(choice([0, 1, 3]), depth - 1) if depth else []
        return made

    def model(self):
        """Return the attempts in order, and how each task ends."""
        now, serial, pending, trace, ends = 0, count(), {}, [], {}
        pending[0] = [0, next(serial), 0]  # due, serial, attempts
        while pending:
            for name in sorted(pending):
                if any(
                    ends.get(each, ("completed",))[0] != "completed" for each in self[name].needs
                ):
                    ends[name] = ("cancelled", 0)
                    del pending[name]
            free = [name for name in pending if all(each in ends for each in self[name].needs)]
            if not free:
                break
            now = max(now, min(pending[name][0] for name in free))
            due = [name for name in free if pending[name][0] <= now]
            node = self[min(due, key=lambda name: (-self[name].priority, pending[name]))]
            state = pending[node.name]
            state[2] = attempt = state[2] + 1
            trace.append((node.name, attempt))
            if attempt <= min(node.failures, self.MAX_RETRIES):
                backoff = BACKOFF.initial_seconds * 2 ** (attempt - 1)
                state[0] = now + (backoff if node.retry_delay is None else node.retry_delay)
                continue
            del pending[node.name]
            ends[node.name] = ("failed" if attempt <= node.failures else "completed", attempt)
            for child in node.children if attempt > node.failures else ():
                pending[child.name] = [now + child.delay, next(serial), 0]
            for name, other in pending.items():
                other[0] = max(other[0], now) if node.name in self[name].needs else other[0]
        return trace, ends

    def __getitem__(self, name):
        return self.nodes[name]


class Site:
    """Runs a program on a queue, with one worker or one for each type."""

    def __init__(self, program, queue, *, split=False):
        self.program, self.queue, self.trace, self.ids = program, queue, [], {}
        registries = [Registry() for _ in TYPES]
        for task_type, registry in zip(TYPES, registries, strict=True):
            options = {"max_retries": program.MAX_RETRIES, "retry_policy": BACKOFF}
            registry.task(task_type, **options)(self._handler())
        groups = [[each] for each in registries] if split else [registries]
        self.workers = [Worker(queue, *each, threads=1, check=False) for each in groups]

    def _handler(self):
        def run(name: int, *, context=None):
            node, attempt = self.program[name], context.attempt
            if attempt > node.failures:
                self.submit(node.children)
            self.trace.append((name, attempt))  # last, so that a child inside it would be first
            if attempt <= node.failures:
                raise RetryableError("not yet", delay=node.retry_delay)

        return run

    def submit(self, nodes):
        def call(node):
            options = {"priority": node.priority, "delay": timedelta(seconds=node.delay)}
            options |= {"depends_on": [self.ids[each] for each in node.needs]} if node.needs else {}
            return node.task_type, {"name": node.name}, options | {"unique": node.is_unique}

        if len(nodes) > 1 and not any(each.needs for each in nodes):
            self.queue.submit_many(map(call, nodes))
            return
        for node in nodes:
            task_type, input, options = call(node)
            self.ids[node.name] = self.queue.submit(task_type, input, **options).id

    def finish(self, run):
        """Run what is due, and move the clock to the next task, until none is left."""
        while True:
            run()
            dues = [each.available_at for each in self.queue.list("pending") if not each.is_waiting]
            if not dues:
                return
            self.queue.store.clock.advance(max(min(dues) - self.queue.now(), timedelta(0)))

    def ends(self):
        return {each.input["name"]: (each.status, each.attempt) for each in self.queue.list()}


def start(program, url="memory:", *, split=False, **options):
    site = Site(program, connect(url, **options), split=split)
    with suppress(RetryableError):  # eager mode raises it
        site.submit([program.root])
    return site


def check(seed, folder):
    program = Program(seed)
    trace, ends = program.model()
    url = "memory:" if seed % 4 else f"sqlite:///{folder}/{seed}-{{}}.db"

    drained = start(program, url.format("drain"), clock=FakeClock())
    drained.finish(drained.workers[0].drain)
    immediate = start(program, clock=FakeClock(), immediate=True, split=True)
    immediate.finish(immediate.queue.immediate.run)
    eager = start(program, clock=FakeClock(), immediate="eager")
    real_time = start(program, url.format("eager"), immediate="eager", split=True)
    worker = start(program, clock=FakeClock())
    worker.finish(lambda: worker.workers[0].run(burst=True))

    for site in (drained, immediate, eager, real_time):
        assert site.trace == trace
    assert sorted(worker.trace) == sorted(trace)
    for site in (drained, immediate, eager, real_time, worker):
        with site.queue:
            assert site.ends() == ends


@pytest.mark.parametrize("seed", range(4))
def test_all_modes_agree(seed, tmp_path):
    check(seed, tmp_path)


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(4, 20), *map(heavy, range(20, 40))])
def test_all_modes_agree_on_more_programs(seed, tmp_path):
    check(seed, tmp_path)


@pytest.mark.long
def test_all_modes_agree_whichever_programs_have_run_before(tmp_path):
    seeds = random.Random(0).sample([*range(12)] * 2, 24)
    for number, seed in enumerate(seeds):
        (tmp_path / str(number)).mkdir()
        check(seed, tmp_path / str(number))


@over(["registry"], ["single"], ["drain", "thread"])
def test_only_a_worker_prefers_a_near_deadline(app):
    app.deploy()
    app.serve(threads=1)

    older, urgent = app.run(app.submit(), app.submit(ttl_seconds=9))

    assert (urgent.started_at < older.started_at) == app.keeps("a near deadline goes first")


@over(["registry"], ["single"], ["drain", "immediate", "thread"])
def test_only_a_worker_spreads_retries(app):
    app.deploy("raise OSError", "retry_policy=RetryPolicy(initial_seconds=3600)")

    [task] = app.run(app.submit())

    wait = task.available_at - task.updated_at
    assert (wait < timedelta(hours=1)) == app.keeps("retries have jitter")


@over(["registry"], ["single"], ["eager"])
def test_the_waits_of_eager_mode_use_up_no_deadline(app):
    policy = "retry_policy=RetryPolicy(initial_seconds=40, factor=1, jitter=0)"
    app.deploy("if context.attempt < 3: raise OSError", policy)

    task = app.submit(ttl=60)

    assert (task.status == "expired") == app.keeps("waiting tasks can expire")
