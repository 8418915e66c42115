"""Copies a plan's live queue at random moments, and kills the copier at random."""

import random
from datetime import timedelta

from buquet import Queue, Sweeper, Worker
from buquet.store import Store, walk
from buquet.store.base import commit_in_steps
from buquet.testing import Crash, FakeClock
from tests.simulation import stop_rules
from tests.simulation.constants import shrunk
from tests.simulation.engine import sleep_until
from tests.simulation.order_rules import position
from tests.simulation.plan import Actor
from tests.simulation.run import FAMILIES, _World, mock, simulated
from tests.simulation.witness import Violation
from tests.support.helpers import World

COPIES = 6


class Remote(Store):
    """A store as the copier sees it: each request takes a while, and may be its last."""

    def __init__(self, store, part, chance):
        self._store, self._process, self._chance = store, part.process, chance
        self.clock, self.now = part.store.clock, store.now
        self.requests_left = None

    def _send(self, operation, *arguments, **options):
        # Now and then a long one, so that tasks run between two requests.
        sleep_until(self._process.engine.time + self._chance.choice((0.02, 0.02, 0.02, 1.0)))
        if self.requests_left is not None:
            self.requests_left -= 1
            if self.requests_left < 0:
                self._process.die()
        if self._process.is_dead:
            raise Crash
        return getattr(self._store, operation)(*arguments, **options)

    def get(self, *arguments, **options):
        return self._send("get", *arguments, **options)

    def put(self, *arguments, **options):
        return self._send("put", *arguments, **options)

    def list(self, *arguments, **options):
        return self._send("list", *arguments, **options)

    def delete(self, keys):
        return self._send("delete", keys)

    def commit(self, change):
        return commit_in_steps(self, change, self.delete)


def run_copies(seed, family):
    """Return how many copies were finished and killed. Raise `Violation` if one is unsound."""
    plan, chance = FAMILIES[family](seed), random.Random(seed)
    moments = sorted(act.at for each in plan.actors for act in each.acts if act.at < 150)
    backup, states = World(), []
    log = mock.patch("buquet.worker.run.stopping.logger.error", stop_rules.note_error)
    with simulated() as engine, shrunk(plan), log:
        world = _World(plan, engine)
        backup.store.now = world.server.now
        try:
            with world.varied():
                world._start()
                for number, at in enumerate(sorted(chance.choices(moments or [0], k=COPIES))):
                    world._go(max(at + chance.uniform(0, 1), engine.time))
                    is_killed = chance.random() < 0.5
                    target = backup if chance.random() < 0.5 else World()
                    target.store.now = world.server.now
                    is_whole = _copy(world, target, f"copier-{number}", chance, is_killed)
                    states.append((_snapshot(target, engine.now()), is_whole))
        finally:
            engine.end()
    if whole := [snapshot for snapshot, is_whole in states if is_whole]:
        if seed % 4 == 0:  # it is costly, and varies little
            _plan_on_both_sides(whole[0], chance)
        _lose_the_source(whole[0], plan)
        _recreate_the_source(whole[0], chance)
    for snapshot, _ in states:
        _finish(snapshot, world.server)
    return sum(is_whole for _, is_whole in states), sum(not is_whole for _, is_whole in states)


def _copy(world, target, name, chance, is_killed):
    part, server, reports = world._part(Actor(name, "operator")), world.server, []
    ours, theirs = Remote(server, part, chance), Remote(target.store, part, chance)
    ours.unique_url = "simulated://source"
    theirs.requests_left = chance.randrange(10, 60) if is_killed else None
    before = {task.id: task for task in server.tasks()}

    def copy():
        reports.append(Queue(ours).copy_to(Queue(theirs, chance=random.Random(name))))

    world.engine.start(part.process, "main", copy)
    while not (reports or part.process.is_dead):
        world._go(world.engine.time + 0.5)
    copied = {task.id: task for batch in target.batches() for task in batch.tasks}
    for report in reports:
        if problems := report.newer + report.conflicts + report.errors:
            raise Violation(f"copy: nobody uses the target, but it reports {problems}")
        for task_id in before.keys() - server.deleted.keys():
            if task_id not in copied or copied[task_id].version < before[task_id].version:
                raise Violation(f"copy: {task_id} is missing, or older than the copy")
    return bool(reports)


def _snapshot(target, now):
    snapshot = World(FakeClock(now))
    for each in walk(target.store, ""):
        snapshot.store.put(each.key, target.store.get(each.key).body)
    return snapshot


def _backup_of(side):
    backup = World(side.clock)
    side.queue().copy_to(backup.queue())
    return backup


def _unfinished_ids(side):
    return {task.id for batch in side.batches() for task in batch.unfinished}


def _plan_on_both_sides(snapshot, chance):
    """Go on from a copy, with a backup that plans runs, as the prune of 0.5 made it do."""
    live = _snapshot(snapshot, snapshot.clock.now())
    start = live.clock.now() + timedelta(minutes=5)
    live.queue().schedules.save("daily", "job", every=timedelta(days=1), starts_at=start)
    backup = _backup_of(live)
    earlier = live.statuses().keys()
    for side in (backup, live):
        side.clock.advance(seconds=1)
        side.queue().schedules.plan(timedelta(minutes=10))
    ended = sorted(live.statuses().keys() - earlier)
    for task_id in ended:
        live.queue().cancel(task_id)
    if chance.random() < 0.5:
        live.clock.advance(days=2)
        live.queue().prune(older_than=timedelta(days=1))
    live.queue().copy_to(backup.queue())
    if repeated := _unfinished_ids(backup).intersection(ended):
        raise Violation(f"copy: a restore would repeat {min(repeated)}")


def _lose_the_source(snapshot, plan):
    """Copy a new queue, which uses the same unique keys, over the backup of a lost one."""
    unique_keys = {act.key for actor in plan.actors for act in actor.acts if act.key}
    if not unique_keys:
        return
    backup = _snapshot(snapshot, snapshot.clock.now() + timedelta(days=2))
    new = World(backup.clock)
    for key in sorted(unique_keys):
        new.queue().submit("job", unique=key, idempotency_scope="all")
    unfinished = _unfinished_ids(backup)
    new.queue().copy_to(backup.queue())
    if deleted := unfinished - _unfinished_ids(backup):
        raise Violation(f"copy: a new queue has displaced {min(deleted)}")


def _recreate_the_source(snapshot, chance):
    """Back up a queue, lose it, and go on with the backups of a new queue at its URL."""
    live = _snapshot(snapshot, snapshot.clock.now())
    live.queue().schedules.save("yearly", "job", cron="@yearly")
    live.queue().pause("report")
    backup = _backup_of(live)
    live.store.delete([each.key for each in walk(live.store, "")])
    live.clock.advance(minutes=1)
    if chance.random() < 0.5:
        live.queue().pause("other")
    if deleted := live.queue().copy_to(backup.queue()).deleted:
        raise Violation(f"copy: a new queue has deleted {min(deleted)}")


def _check_order(snapshot, source):
    """See that a copy has no gap before an ordered task, and that only a key's first can start."""
    copied = {task.id: task for batch in snapshot.batches() for task in batch.tasks}
    for task in copied.values():
        if not task.order_key or task.status.is_final:
            continue
        for other in source.tasks():
            if other.order_key != task.order_key or position(other.id) >= position(task.id):
                continue
            if other.id not in copied:
                raise Violation(f"copy: {task.id} lacks the earlier task {other.id}")
            if not (task.is_waiting or copied[other.id].status.is_final):
                raise Violation(f"copy: {task.id} can overtake {other.id}")


def _finish(snapshot, source):
    """Let a worker end all tasks of a copy, without a full sweep."""
    _check_order(snapshot, source)
    queue = snapshot.queue()
    for task in queue.list("pending"):
        needed = set(task.depends_on) - source.deleted.keys()
        if not needed <= snapshot.statuses().keys():
            raise Violation(f"copy: {task.id} lacks a dependency")
    for name in [each.name for each in queue.schedules]:
        planned = queue.schedules.get(name)
        last = next(planned.planned_last(), None)
        is_stored = last and planned.batch_id(last) in source.batches
        if is_stored and not queue.ledger.batch(planned.batch_id(last)):
            raise Violation(f"copy: {name} counts a run as planned that the copy lacks")
    queue.resume()
    worker = Worker(queue, check=False)
    for task_type in {"job", *(batch.task_type for batch in snapshot.batches())}:
        worker.task(task_type)(lambda _: None)
    for minutes in (2, 4, 12, 60, 1500, 4, 4):
        Sweeper(queue, threads=1).sweep_once()
        worker.drain()
        if not (left := [it.id for batch in snapshot.batches() for it in batch.unfinished]):
            return
        snapshot.clock.advance(minutes=minutes)
    raise Violation(f"copy: no worker can finish {left[0]}")
