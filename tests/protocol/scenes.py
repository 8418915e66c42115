"""Each operation of the protocol, with the state that it starts from."""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

from attrs import define, field

from buquet import PermanentError, Queue, RescheduleError, Sweeper, Worker
from buquet.core.model import Task
from buquet.testing import Crash, FaultyStore
from tests.support.helpers import World, raising, work

Prepare = Callable[[World, Queue], list[Task]]
Act = Callable[[World, Queue, list[Task]], list[Task] | None]


@define
class Scene:
    """An act, what there is before it, and the store under it."""

    prepare: Prepare
    act: Act
    world: World = field(factory=World)


def nothing(world: World, queue: Queue) -> list[Task]:
    return []


def drained(world: World, queue: Queue) -> None:
    world.worker(queue).drain()


def three_tasks(world: World, queue: Queue) -> list[Task]:
    return queue.submit_many([("ok", number) for number in range(3)], max_retries=5)


def late_tasks(world: World, queue: Queue) -> list[Task]:
    tasks = queue.submit_many([("ok", 1), ("ok", 2)], ttl_seconds=10)
    live = queue.submit_many([("ok", 3)], ttl_seconds=9999)
    world.clock.advance(seconds=10)
    return tasks + live


def ended_with_a_key(world: World, queue: Queue) -> list[Task]:
    task = queue.submit("ok", 1, unique="key")
    work(world.worker(queue))
    return [task]


def failed_task(world: World, queue: Queue) -> list[Task]:
    task = queue.submit("ok", 1)
    worker = Worker(queue, check=False)
    worker.task("ok")(raising(PermanentError("no")))
    work(worker)
    return [task]


def lost_tasks(world: World, queue: Queue) -> list[Task]:
    """Tasks of a worker that died in the midst of them, a while ago."""
    tasks = three_tasks(world, queue)
    dying = FaultyStore(world.store)
    worker = Worker(world.queue(dying, seed=7), check=False)

    @worker.task("ok")
    def die(input: Any) -> None:
        dying.is_dead = True

    with suppress(Crash):
        work(worker)
    world.clock.advance(minutes=5)
    return tasks


def handled_with(handler: Callable[..., Any]) -> Act:
    def act(world: World, queue: Queue, tasks: list[Task]) -> None:
        worker = Worker(queue, check=False)
        worker.task("ok")(handler)
        work(worker)

    return act


def submitted(world: World, queue: Queue, tasks: list[Task]) -> list[Task]:
    return [queue.submit("ok", 1, ttl_seconds=99999)]


def submitted_many(world: World, queue: Queue, tasks: list[Task]) -> list[Task]:
    return queue.submit_many([("ok", number) for number in range(5)], batch_size=2)


def submitted_with_a_key(world: World, queue: Queue, tasks: list[Task]) -> list[Task]:
    """The second of three is the first again; the third replaces its input."""
    return [queue.submit("ok", number, unique="key", on_conflict="replace") for number in (1, 1, 2)]


def swept(world: World, queue: Queue, tasks: list[Task]) -> None:
    Sweeper(queue, threads=1).sweep_once(full=True)


def cancelled(world: World, queue: Queue, tasks: list[Task]) -> None:
    queue.cancel(tasks[0].id)


def replayed(world: World, queue: Queue, tasks: list[Task]) -> None:
    queue.replay(tasks[0].id)


def archived(world: World, queue: Queue, tasks: list[Task]) -> None:
    queue.archive(tasks[0].id)


def marked(world: World, queue: Queue, tasks: list[Task]) -> None:
    queue.mark_expired(tasks[0].id)


def beaten(world: World, queue: Queue, tasks: list[Task]) -> None:
    """A heartbeat in the midst of a task that somebody wants cancelled."""
    worker = Worker(queue, check=False)

    @worker.task("ok")
    def beat(input: Any, context: Any) -> None:
        with suppress(Exception):
            world.queue(seed=5).cancel(context.task.id)
        assert worker._run is not None
        worker._run.heartbeat.beat()
        worker._run.claims.refresh()
        context.raise_if_cancelled()

    work(worker)


def parked(world: World, queue: Queue, tasks: list[Task]) -> None:
    """Long work is parked, and parked again; then one task is retried and the others end."""
    worker = Worker(queue, check=False, lease=timedelta(minutes=12))
    worker._registry.usage.note_duration("ok", 0.001)  # so that one thread claims all of a batch
    runs: list[str] = []

    @worker.task("ok")
    def handle(input: Any, context: Any) -> None:
        run = worker._run
        assert run is not None
        runs.append(context.task.id)
        if len(runs) > 1:
            run.claims.write_due_results(at_once=True)
            return
        for _ in range(5):
            world.clock.advance(minutes=4)
            run.heartbeat.beat()
            run.claims.refresh()
        raise ValueError("again")

    work(worker)
    world.clock.advance(minutes=1)
    work(worker)


SCENES: dict[str, Callable[[], Scene]] = {
    "submit": lambda: Scene(nothing, submitted),
    "submit_many": lambda: Scene(nothing, submitted_many),
    "submit with a key": lambda: Scene(nothing, submitted_with_a_key),
    "submit with a key again": lambda: Scene(ended_with_a_key, submitted_with_a_key),
    "claim and finish": lambda: Scene(three_tasks, handled_with(lambda input: input)),
    "fail": lambda: Scene(three_tasks, handled_with(raising(PermanentError("no")))),
    "retry": lambda: Scene(three_tasks, handled_with(raising(ValueError("again")))),
    "reschedule": lambda: Scene(three_tasks, handled_with(raising(RescheduleError(30)))),
    "expire by a worker": lambda: Scene(late_tasks, handled_with(lambda input: input)),
    "expire by a sweeper": lambda: Scene(late_tasks, swept),
    "recover by a worker": lambda: Scene(lost_tasks, handled_with(lambda input: input)),
    "recover by a sweeper": lambda: Scene(lost_tasks, swept),
    "cancel": lambda: Scene(three_tasks, cancelled),
    "replay": lambda: Scene(failed_task, replayed),
    "archive": lambda: Scene(failed_task, archived),
    "mark_expired": lambda: Scene(three_tasks, marked),
    "drain": lambda: Scene(three_tasks, lambda world, queue, _: drained(world, queue)),
    "heartbeat": lambda: Scene(three_tasks, beaten),
    "park": lambda: Scene(three_tasks, parked),
}
