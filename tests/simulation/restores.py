"""Weeks of a queue with order keys, nightly backups, losses and restores, in memory.

A worker takes steps between the requests of a copy, and a copy may be killed at any request. Each
task's input is its place among all submits. A key's tasks must run in the order of their creation,
and a restore that appends tasks must keep their order.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import count
from random import Random
from unittest import mock

from attrs import define, field

from buquet import RescheduleError, Task, Worker
from buquet.client.copy import passes
from buquet.core import keys, sequences
from buquet.store import MemoryStore, walk
from buquet.testing import Crash, FaultyStore
from tests.simulation.witness import Violation
from tests.support.helpers import World

STEPS = 45
KEYS = "ab"

Identity = tuple[datetime, tuple[int, int], int]


class Interrupted(FaultyStore):
    """A store that calls a function before each request."""

    def __init__(self, store: MemoryStore, interrupt: Callable[[], None]) -> None:
        super().__init__(store)
        self._interrupt = interrupt

    def _call(self, op, key, act):
        self._interrupt()
        return super()._call(op, key, act)


@define(eq=False)
class History:
    """One seed's operations on a live queue and its backup."""

    chance: Random
    live: World = field(factory=World)
    backup: World = field(init=False)
    counts: Counter[str] = field(factory=Counter)
    _numbers: count = field(factory=count)
    _appended: set[int] = field(factory=set)
    """The inputs of the tasks that restores have appended to the live queue since its last loss."""
    _follows_recipe: bool = True
    """Whether the backup has seen the end of each task. If so, no copy may report a conflict."""

    def __attrs_post_init__(self) -> None:
        self.backup = World(self.live.clock)

    def play(self) -> None:
        steps = [self._append] * 5 + [self._work_on_live] * 3 + [self._night] * 4 + [self._cancel]
        steps += [self._restore]
        if self.chance.random() < 0.7:
            steps += [self._lose, self._miss_backups, self._restore_into_live] * 2
        for _ in range(STEPS):
            self.live.clock.advance(minutes=1)
            self.chance.choice(steps)()
        for side in (self.live, self.backup):
            self._check_runs(side)

    # --- the steps

    def _append(self) -> None:
        calls = [("job", next(self._numbers)) for _ in range(self.chance.choice([1, 1, 3, 7]))]
        self._queue(self.live).submit_many(calls, order_key=self.chance.choice(KEYS))

    def _work_on_live(self) -> None:
        self._work(self.live, self.chance.choice([1, 3, 100, 100]))

    def _cancel(self) -> None:
        ids = [task.id for task in _unfinished(self.live).values()]
        start = self.chance.randrange(len(ids) + 1)
        self._queue(self.live).cancel_many(ids[start : start + 4])

    def _night(self) -> None:
        """Follow the manual's recipe, in which a copy that fails is followed by no prune."""
        for _ in range(self.chance.choice([1, 1, 4])):
            self.live.clock.advance(days=1, minutes=1)
            if self._copy(self.live, self.backup, busy=self.live):
                self._prune(self.live, days=3)
                self._prune(self.backup, days=5)

    def _miss_backups(self) -> None:
        self._follows_recipe = False
        self.live.clock.advance(days=4)
        self._prune(self.live, days=3)

    def _lose(self) -> None:
        self._follows_recipe = False
        self._appended.clear()
        self.live.store.delete([each.key for each in walk(self.live.store, "")])

    def _restore(self) -> None:
        """Restore to a new queue, on which a worker already runs. Then throw that queue away."""
        restored = World(self.live.clock)
        while not self._copy(self.backup, restored, busy=restored):
            pass
        self.counts["restores"] += 1
        ran = {_identity(task) for batch in restored.batches() for task in batch.tasks}
        if lost := _unfinished(self.backup).keys() - ran:
            raise Violation(f"lost: a restore lacks {min(lost)}")

    def _restore_into_live(self) -> None:
        self._follows_recipe = False
        self._copy(self.backup, self.live, busy=None)

    # --- what they share

    def _queue(self, side: World, store: FaultyStore | None = None):
        return side.queue(store, seed=self.chance.getrandbits(32))

    def _prune(self, side: World, days: int) -> None:
        self.counts["pruned"] += self._queue(side).prune(older_than=timedelta(days=days)).tasks

    def _work(self, side: World, most: int) -> list[Task]:
        """Complete at most so many tasks, and return them."""
        ran = []

        def job(number, context):
            key = context.task.order_key
            first = next(each for each in _unfinished(side).values() if each.order_key == key)
            if first.id != context.task.id:
                violations.append(f"turn: task {number} has started before task {first.input}")
            if len(ran) >= most:
                raise RescheduleError(1)
            ran.append(context.task)

        violations = []
        side.clock.advance(seconds=2)
        worker = Worker(self._queue(side), check=False)
        worker.task("job")(job)
        worker.drain()
        if violations:
            raise Violation(violations[0])
        return ran

    def _copy(self, source: World, target: World, *, busy: World | None) -> bool:
        """Copy while a worker runs on the side `busy`. Return False if the copy was killed."""
        given, had = _unfinished(source), _unfinished(target)
        before = _tasks(target)
        kill_at = self.chance.choice([0, 0, self.chance.randrange(10, 90)])
        requests = count(1)
        pace = self.chance.choice([0, 0, 0, 0.02]) if busy else 0

        def interrupt() -> None:
            if 0 < kill_at <= next(requests):
                raise Crash
            if self.chance.random() < pace:
                self._work(busy, 2)

        ours, theirs = Interrupted(source.store, interrupt), Interrupted(target.store, interrupt)
        report = None
        with suppress(Crash):
            report = self._queue(source, ours).copy_to(self._queue(target, theirs))
        self.counts["whole copies" if report else "killed copies"] += 1
        _check_startable(target)
        self._check_appended(given, before, source, target)
        if busy is not target:
            _check_nothing_is_displaced(had, source, target)
        if report:
            # The copy hasn't made these startable: the target had them, or they came finished.
            inert = before.keys() | (given.keys() - _unfinished(source).keys())
            self._check_report(report, given, inert, target, must_agree=busy is source)
        return report is not None

    def _check_appended(self, given, before, source: World, target: World) -> None:
        """See that the tasks with new ids are in their originals' order, and new to the target."""
        known = before.keys() | _tasks(source).keys()
        appended = [task for each, task in _tasks(target).items() if each not in known]
        self.counts["appended"] += len(appended)
        if appended and target is self.backup:
            raise Violation("stale: a backup has got tasks with new ids")
        for key in KEYS:
            inputs = [task.input for task in appended if task.order_key == key]
            originals = [task.input for task in given.values() if task.input in inputs]
            if inputs != originals:
                raise Violation(f"turn: {originals} were appended as {inputs}")
            if twice := {task.input for task in before.values()} & set(inputs):
                raise Violation(f"twice: task {min(twice)} was appended again")
        if target is self.live:
            self._appended.update(task.input for task in appended)

    def _check_report(self, report, given, inert, target: World, *, must_agree: bool) -> None:
        self.counts["conflicts"] += bool(report.conflicts)
        if report.errors or (report.conflicts and must_agree and self._follows_recipe):
            raise Violation(f"conflict: a backup reports {report.errors + report.conflicts}")
        copied = {_identity(task) for batch in target.batches() for task in batch.tasks}
        added = sorted(given.keys() & copied - inert)
        for identity in given.keys() - copied:
            if target is self.live and given[identity].input in self._appended:
                continue
            if keys.batch_key(given[identity].batch_id) not in report.conflicts:
                raise Violation(f"lost: {identity} is neither copied nor reported")
            key = given[identity].order_key
            later = [each for each in added if each > identity and given[each].order_key == key]
            if later:
                raise Violation(f"turn: {later[0]} was copied without {identity}")

    def _check_runs(self, side: World) -> None:
        """Append to each key, and see that a worker runs all tasks in order."""
        for key in KEYS:
            self._queue(side).submit("job", next(self._numbers), order_key=key)
        for _ in range(20):
            self._work(side, 1000)
            if not _unfinished(side):
                return
            side.clock.advance(minutes=4)
            side.sweeper().sweep_once()
        raise Violation(f"lost: no worker can finish {min(_unfinished(side))}")


def _identity(task: Task) -> Identity:
    return task.created_at, sequences.position(task.id), task.input  # ids repeat after a loss


def _tasks(side: World) -> dict[Identity, Task]:
    tasks = (task for batch in side.batches() for task in batch.tasks)
    return {_identity(task): task for task in sorted(tasks, key=_identity)}


def _unfinished(side: World) -> dict[Identity, Task]:
    return {each: task for each, task in _tasks(side).items() if not task.status.is_final}


def _check_startable(side: World) -> None:
    by_key = defaultdict(list)
    for task in _unfinished(side).values():
        by_key[task.order_key].append(task)
    for first, *others in by_key.values():
        for task in others:
            if not task.is_waiting:
                raise Violation(f"turn: task {task.input} can overtake task {first.input}")


def _check_nothing_is_displaced(had, source: World, target: World) -> None:
    known = {_identity(task) for batch in source.batches() for task in batch.tasks}
    if lost := had.keys() - _unfinished(target).keys() - known:
        raise Violation(f"lost: a copy has displaced {min(lost)}")


def run_restores(seed: int) -> Counter[str]:
    """Return what has happened in a seed's history. Raise `Violation` if it breaks a rule."""
    history = History(Random(f"restores {seed}"))
    with (
        mock.patch.object(sequences, "MAX_TASKS_PER_BATCH", history.chance.choice([1, 2, 3])),
        mock.patch.object(passes, "REMOTE_THREADS", 1),  # threads would draw in any order
    ):
        try:
            history.play()
        except Violation as error:
            error.add_note(f"Repeat it with run_restores({seed}).")
            raise
    return history.counts
