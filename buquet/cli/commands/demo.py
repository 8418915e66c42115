"""The demo: a queue in a temporary file, a worker, and tasks that end in every possible way."""

from __future__ import annotations

import logging
import os
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from shutil import which
from typing import Any

import typer
from attrs import define, field, frozen
from rich.live import Live
from rich.table import Table
from rich.text import Text

from buquet.cli.output import lists, show, tables
from buquet.cli.session import Session
from buquet.client.queue import Queue, connect
from buquet.core import texts
from buquet.core.model import Task, TaskStatus
from buquet.core.retry import RetryPolicy
from buquet.errors import PermanentError, RetryableError
from buquet.handlers.options import SubmitOptions
from buquet.process.exits import FAILED
from buquet.worker import TaskContext, Worker


@frozen(kw_only=True)
class Scene:
    """Tasks of one type that demonstrate one feature."""

    task_type: str
    shows: str
    ends: TaskStatus
    count: int = 1
    input: Any = None
    options: SubmitOptions = field(factory=SubmitOptions)


SCENES = (
    Scene(
        task_type="send_email",
        count=3,
        input={"to": "ann"},
        shows="go first: they have a higher priority",
        ends=TaskStatus.COMPLETED,
        options={"priority": 10},
    ),
    Scene(
        task_type="thumbnail",
        count=500,
        input={"picture": "cat.png"},
        shows="submitted in one call, in 5 writes",
        ends=TaskStatus.COMPLETED,
    ),
    Scene(
        task_type="flaky",
        shows="fails twice, and is retried",
        ends=TaskStatus.COMPLETED,
        options={"retry_policy": RetryPolicy(initial_seconds=0.8, jitter=0)},
    ),
    Scene(
        task_type="broken",
        shows="fails permanently: a retry would not help",
        ends=TaskStatus.FAILED,
    ),
    Scene(
        task_type="report",
        shows="scheduled for 4 seconds from now",
        ends=TaskStatus.COMPLETED,
        options={"delay": timedelta(seconds=4)},
    ),
    Scene(
        task_type="stale_news",
        shows="its deadline has passed: it never runs",
        ends=TaskStatus.EXPIRED,
        options={"ttl_seconds": 0},
    ),
    Scene(
        task_type="fax",
        shows="no worker handles it; deadline in 3 s",
        ends=TaskStatus.EXPIRED,
        options={"ttl_seconds": 3},
    ),
    Scene(
        task_type="upload",
        shows="fails; a retry would be too late",
        ends=TaskStatus.EXPIRED,
        options={"ttl_seconds": 5, "retry_policy": RetryPolicy(initial_seconds=10, jitter=0)},
    ),
)


def make_worker(queue: Queue) -> Worker:
    """Make the worker of the demo."""
    worker = Worker(
        queue,
        threads=8,
        poll_max=timedelta(seconds=0.5),
        sweep_interval=timedelta(seconds=1),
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


def submit_all(queue: Queue) -> None:
    """Submit the tasks of all scenes."""
    for scene in SCENES:
        queue.submit_many([(scene.task_type, scene.input)] * scene.count, **scene.options)


TIME_LIMIT = 30.0
POLL_SECONDS = 0.2


@define
class Stage:
    """The state of the demo at one moment."""

    queue: Queue
    begun: float
    tasks: dict[str, list[Task]] = field(factory=dict)

    def refresh(self) -> None:
        """Read all tasks."""
        found: dict[str, list[Task]] = {}
        for task in self.queue.list():
            found.setdefault(task.task_type, []).append(task)
        self.tasks = found

    @property
    def seconds(self) -> float:
        """How long the demo has been running."""
        return self.queue.store.clock.monotonic() - self.begun

    @property
    def is_over(self) -> bool:
        """Whether all tasks have ended."""
        return all(task.status.is_final for tasks in self.tasks.values() for task in tasks)

    def statuses(self, scene: Scene) -> Counter[TaskStatus]:
        """Count the tasks of a scene by status."""
        return Counter(task.status for task in self.tasks.get(scene.task_type, []))

    def ended_as_expected(self) -> bool:
        """Whether the tasks of each scene ended as expected."""
        return all(self.statuses(scene) == {scene.ends: scene.count} for scene in SCENES)


def demo(session: Session) -> None:
    """Show buquet at work, in a few seconds and without a server.

    Example: buquet demo
    """
    with tempfile.TemporaryDirectory(prefix="buquet-demo-") as folder:
        url = f"sqlite:///{Path(folder) / 'queue.db'}"
        with _silence(), connect(url) as queue:
            stage = _play(queue, quietly=session.as_json)
            if session.as_json:
                show.say_json(_as_json(stage))
            else:
                _show_sample_commands(stage)
    if not stage.ended_as_expected():
        show.error("Some demo tasks did not end as expected.")
        raise typer.Exit(FAILED)


# --- the play


def _play(queue: Queue, *, quietly: bool) -> Stage:
    """Start a worker, submit the tasks, and show them until all have ended."""
    worker = make_worker(queue)
    thread = threading.Thread(target=worker.run, name="buquet-demo-worker")
    if not quietly:
        _introduce()
    submit_all(queue)
    stage = Stage(queue, queue.store.clock.monotonic())
    thread.start()
    try:
        if quietly:
            _watch(stage, lambda: None)
        elif console := show.terminal():
            with Live(_table(stage), console=console, auto_refresh=False) as live:
                _watch(stage, lambda: live.update(_table(stage), refresh=True))
        else:
            _watch(stage, _Lines(stage).report)
    finally:
        worker.stop()
        thread.join()
    return stage


def _watch(stage: Stage, report: Callable[[], None]) -> None:
    pause = stage.queue.store.clock.event()
    while True:
        stage.refresh()
        report()
        if stage.is_over or stage.seconds > TIME_LIMIT:
            return
        pause.wait(POLL_SECONDS)


# --- how it looks


def _introduce() -> None:
    total = sum(scene.count for scene in SCENES)
    show.say(
        Text.assemble(
            ("buquet demo", "bold"), ": a queue in one SQLite file, and a worker with 8 threads."
        )
    )
    show.say(f"It gets {total} tasks. Some are too late. They expire, which is not a failure.")
    show.say()


def _table(stage: Stage) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    table.add_column("TASKS", no_wrap=True, min_width=14)
    table.add_column("WHAT THEY SHOW", no_wrap=True, min_width=38)
    table.add_column(f"AFTER {stage.seconds:.1f} s", no_wrap=True)
    for scene in SCENES:
        table.add_row(_title(scene), scene.shows, _state(stage, scene))
    return table


def _title(scene: Scene) -> str:
    return f"{scene.count:>3} {scene.task_type}"


def _state(stage: Stage, scene: Scene) -> Text:
    statuses = stage.statuses(scene)
    if scene.count == 1 and statuses[TaskStatus.PENDING]:
        return _waiting(stage, stage.tasks[scene.task_type][0])
    if scene.count > 1 and any(not status.is_final for status in statuses):
        return Text(f"{statuses[scene.ends]} of {scene.count} {scene.ends}", "cyan")
    parts = [
        Text(f"{number} {status}" if scene.count > 1 else str(status), show.STYLES[status])
        for status, number in sorted(statuses.items())
    ]
    return Text(", ").join(parts)


def _waiting(stage: Stage, task: Task) -> Text:
    now = stage.queue.now()
    text = show.status(task.status)
    if task.available_at > now:
        what = f"retry {task.retry_count}" if task.retry_count else "due"
        text.append(f", {what} {texts.relative(task.available_at, now)}")
    elif task.expires_at is not None:
        text.append(f", expires {texts.relative(task.expires_at, now)}")
    return text


class _Lines:
    """The demo in a pipe: prints a line whenever a scene changes."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._printed: dict[str, Counter[TaskStatus]] = {}

    def report(self) -> None:
        """Print the scenes that have changed since the last call."""
        for scene in SCENES:
            statuses = self._stage.statuses(scene)
            if self._printed.get(scene.task_type) == statuses:
                continue
            self._printed[scene.task_type] = statuses
            state = _state(self._stage, scene).plain
            show.say(f"{self._stage.seconds:4.1f} s  {_title(scene):<14}  {scene.shows}: {state}")


def _show_sample_commands(stage: Stage) -> None:
    """Show the output of `buquet list` and `buquet history` for the demo's tasks."""
    now = stage.queue.now()
    show.say()
    _prompt("buquet list --status expired")
    lists.show_tasks(stage.queue.list(TaskStatus.EXPIRED), now)
    (upload,) = stage.tasks["upload"]
    show.say()
    _prompt(f"buquet history {upload.id}")
    tables.show_history(upload, now)
    show.say()
    show.say("Your turn: export BUQUET_URL=sqlite:///queue.db (or s3://bucket/prefix), then")
    show.say("buquet submit, buquet list, buquet worker. buquet --help lists all commands.")
    if which("buquet") is None:
        show.say(f"buquet is {os.path.relpath(Path(sys.executable).with_name('buquet'))} here.")


def _prompt(command: str) -> None:
    show.say(Text(f"$ {command}", "bold"))


def _as_json(stage: Stage) -> dict[str, object]:
    return {
        "seconds": round(stage.seconds, 3),
        "tasks": {
            scene.task_type: {str(status): n for status, n in stage.statuses(scene).items()}
            for scene in SCENES
        },
        "expired": [task.id for task in stage.queue.list(TaskStatus.EXPIRED)],
    }


@contextmanager
def _silence() -> Iterator[None]:
    """Hide the worker's log: the failures are part of the demo."""
    logger = logging.getLogger("buquet")
    before = logger.propagate
    nowhere = logging.NullHandler()
    logger.addHandler(nowhere)
    logger.propagate = False
    try:
        yield
    finally:
        logger.propagate = before
        logger.removeHandler(nowhere)
