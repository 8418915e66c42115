"""The demo: a queue in a temporary file, a worker, and tasks that end in every possible way."""

import logging
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path
from shutil import which
from typing import Any

import typer
from attrs import field, frozen
from rich.table import Table
from rich.text import Text

from buquet.cli.output import lists, show, tables
from buquet.cli.session import Session
from buquet.client.queue import Queue, connect
from buquet.concurrency.threads import new_thread
from buquet.core import texts
from buquet.core.model import Task, TaskStatus
from buquet.core.retry import RetryPolicy
from buquet.errors import PermanentError, RetryableError
from buquet.handlers.options import SubmitOptions
from buquet.process.caller import caller
from buquet.process.exits import FAILED
from buquet.process.temporary import temporary_folder
from buquet.system import EXPORT_COMMAND
from buquet.worker import TaskContext, Worker


@frozen(kw_only=True)
class Scene:
    """Tasks of one type that demonstrate one feature."""

    task_type: str
    caption: str
    final_status: TaskStatus = TaskStatus.COMPLETED
    count: int = 1
    input: Any = None
    options: SubmitOptions = field(factory=SubmitOptions)

    @property
    def title(self) -> str:
        """The scene's label in the demo's output: the number of its tasks, and their type."""
        return f"{self.count:>3} {self.task_type}"


SCENES = (
    Scene(
        task_type="send_email",
        count=3,
        input={"to": "ann"},
        caption="go first: they have a higher priority",
        options={"priority": 10},
    ),
    Scene(
        task_type="thumbnail",
        count=500,
        input={"picture": "cat.png"},
        caption="submitted in one call, in 5 writes",
    ),
    Scene(
        task_type="flaky",
        caption="fails twice, and is retried",
        options={"retry_policy": RetryPolicy(initial_seconds=0.8, jitter=0)},
    ),
    Scene(
        task_type="broken",
        caption="fails permanently: a retry would not help",
        final_status=TaskStatus.FAILED,
    ),
    Scene(
        task_type="report",
        caption="scheduled for 4 seconds from now",
        options={"delay": timedelta(seconds=4)},
    ),
    Scene(
        task_type="stale_news",
        caption="its deadline has passed: it never runs",
        final_status=TaskStatus.EXPIRED,
        options={"ttl_seconds": 0},
    ),
    Scene(
        task_type="fax",
        caption="no worker handles it; deadline in 3 s",
        final_status=TaskStatus.EXPIRED,
        options={"ttl_seconds": 3},
    ),
    Scene(
        task_type="upload",
        caption="fails; a retry would be too late",
        final_status=TaskStatus.EXPIRED,
        options={"ttl_seconds": 5, "retry_policy": RetryPolicy(initial_seconds=10, jitter=0)},
    ),
)

MAX_DEMO_SECONDS = 30.0
POLL_SECONDS = 0.2


def _make_worker(queue: Queue) -> Worker:
    worker = Worker(
        queue, threads=8, poll_max=timedelta(seconds=0.5), sweep_interval=timedelta(seconds=1)
    )

    @worker.task("send_email")
    def send_email(input: dict[str, str]) -> str:
        return f"sent to {input['to']}"

    @worker.task("thumbnail")
    def thumbnail(_: dict[str, str]) -> None:
        queue.store.clock.sleep(0.02)

    @worker.task("flaky")
    def flaky(_: None, context: TaskContext) -> int:
        if context.attempt <= 2:
            raise RetryableError("the server was busy")
        return context.attempt

    @worker.task("broken")
    def broken(_: None) -> None:
        raise PermanentError("no such customer")

    @worker.task("report")
    @worker.task("stale_news")
    def report(_: None) -> str:
        return "written"

    @worker.task("upload")
    def upload(_: None) -> None:
        raise RetryableError("the network is down")

    return worker


@frozen
class _DemoState:
    """The demo's tasks at one moment."""

    tasks: list[Task]
    now: datetime
    seconds: float
    """How long the demo has been running."""

    def first_task(self, task_type: str) -> Task:
        return next(task for task in self.tasks if task.task_type == task_type)

    def status_counts(self, scene: Scene) -> Counter[TaskStatus]:
        return Counter(task.status for task in self.tasks if task.task_type == scene.task_type)


def demo(session: Session) -> None:
    """Run a demo that takes a few seconds and needs no server.

    Example: buquet demo
    """
    with (
        temporary_folder("demo") as folder,
        _silence_log(),
        connect(f"sqlite:///{Path(folder) / 'queue.db'}") as queue,
    ):
        if session.as_json:
            last = _run_scenes(queue, lambda _: None)
            counts = {scene.task_type: dict(last.status_counts(scene)) for scene in SCENES}
            expired = [task.id for task in queue.list(TaskStatus.EXPIRED)]
            show.say_json({"seconds": round(last.seconds, 3), "tasks": counts, "expired": expired})
        else:
            _print_introduction()
            with _progress_display() as update:
                last = _run_scenes(queue, update)
            _show_sample_commands(queue, last.first_task("upload"))
    if any(last.status_counts(scene) != {scene.final_status: scene.count} for scene in SCENES):
        show.error("Some demo tasks did not finish as expected.")
        raise typer.Exit(FAILED)


def _run_scenes(queue: Queue, update: Callable[[_DemoState], None]) -> _DemoState:
    """Run the demo's tasks until all have ended, and return their final state.

    `update` is called regularly with their current state.
    """
    worker = _make_worker(queue)
    clock = queue.store.clock
    thread = new_thread(worker.run, name="demo-worker", daemon=None)
    for scene in SCENES:
        queue.submit_many([(scene.task_type, scene.input)] * scene.count, **scene.options)
    begun = clock.monotonic()
    thread.start()
    try:
        while True:
            snapshot = _DemoState(list(queue.list()), queue.now(), clock.monotonic() - begun)
            update(snapshot)
            is_over = all(task.status.is_final for task in snapshot.tasks)
            if is_over or snapshot.seconds > MAX_DEMO_SECONDS:
                return snapshot
            clock.event().wait(POLL_SECONDS)
    finally:
        worker.stop()
        thread.join()


def _print_introduction() -> None:
    total = sum(scene.count for scene in SCENES)
    subtitle = ": a queue in one SQLite file, and a worker with 8 threads."
    show.say(Text.assemble(("buquet demo", "bold"), subtitle))
    show.say(f"It gets {total} tasks. Some are too late. They expire, which is not a failure.")
    show.say()


@contextmanager
def _progress_display() -> Iterator[Callable[[_DemoState], None]]:
    """Yield a function that shows the progress: as a live table, or as lines in a pipe."""
    printed: dict[str, Counter[TaskStatus]] = {}

    def print_changes(snapshot: _DemoState) -> None:
        for scene in SCENES:
            if (statuses := snapshot.status_counts(scene)) != printed.get(scene.task_type):
                printed[scene.task_type] = statuses
                state = _scene_status_text(snapshot, scene).plain
                show.say(f"{snapshot.seconds:4.1f} s  {scene.title:<14}  {scene.caption}: {state}")

    if console := show.terminal():
        with show.live(console) as live:
            yield lambda snapshot: live.update(_scene_table(snapshot), refresh=True)
    else:
        yield print_changes


def _scene_table(snapshot: _DemoState) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    table.add_column("TASKS", no_wrap=True, min_width=14)
    table.add_column("WHAT THEY SHOW", no_wrap=True, min_width=38)
    table.add_column(f"AFTER {snapshot.seconds:.1f} s", no_wrap=True)
    for scene in SCENES:
        table.add_row(scene.title, scene.caption, _scene_status_text(snapshot, scene))
    return table


def _scene_status_text(snapshot: _DemoState, scene: Scene) -> Text:
    statuses = snapshot.status_counts(scene)
    if scene.count == 1 and statuses[TaskStatus.PENDING]:
        return _pending_status_text(snapshot.first_task(scene.task_type), snapshot.now)
    if scene.count > 1 and any(not status.is_final for status in statuses):
        return Text(f"{statuses[scene.final_status]} of {scene.count} {scene.final_status}", "cyan")
    parts = [
        Text(f"{number} {status}" if scene.count > 1 else str(status), show.STATUS_STYLES[status])
        for status, number in sorted(statuses.items())
    ]
    return Text(", ").join(parts)


def _pending_status_text(task: Task, now: datetime) -> Text:
    text = show.status(task.status)
    if task.available_at > now:
        event = f"retry {task.retry_count}" if task.retry_count else "due"
        text.append(f", {event} {texts.relative(task.available_at, now)}")
    elif task.expires_at is not None:
        text.append(f", expires {texts.relative(task.expires_at, now)}")
    return text


def _show_sample_commands(queue: Queue, example: Task) -> None:
    """Show the output of `buquet list` and `buquet history` for the demo's tasks."""
    now = queue.now()
    show.say()
    show.say(Text("$ buquet list --status expired", "bold"))
    lists.show_list(queue.list(TaskStatus.EXPIRED), now)
    show.say()
    show.say(Text(f"$ buquet history {example.id}", "bold"))
    tables.show_history(example, now)
    show.say()
    show.say(
        f"Your turn: {EXPORT_COMMAND} BUQUET_URL=sqlite:///queue.db (or s3://bucket/prefix), then"
    )
    show.say("buquet submit, buquet list, buquet worker. buquet --help lists all commands.")
    script = Path(sys.executable).with_name("buquet")
    if which("buquet") is None and script.exists():
        show.say(f"buquet is {os.path.relpath(script)} here.")


@contextmanager
def _silence_log() -> Iterator[None]:
    """Hide the worker's log: the failures are part of the demo."""
    logger = logging.getLogger("buquet")
    before = logger.level
    if not caller().is_guest:
        logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(before)
