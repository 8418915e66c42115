from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from buquet import Queue, Worker, connect
from tests.worker.isolation import app


@pytest.fixture
def queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Queue]:
    monkeypatch.setenv("NOTES", str(tmp_path))
    monkeypatch.setenv("BUQUET_URL", f"sqlite:///{tmp_path}/queue.db")
    with connect() as queue:
        app.tasks.bind(queue)
        yield queue


@pytest.fixture
def worker(queue: Queue) -> Worker:
    return Worker(queue, app.tasks, threads=1, lease=timedelta(seconds=3), sweep_interval=None)
