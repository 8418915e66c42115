"""Metrics over HTTP: of one process, and the sums of several."""

import os
import re
import signal
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from buquet import BuquetError, Queue, connect
from buquet.process.exporter import serve
from buquet.process.service import LOOPBACK
from tests.support.processes import WORKER, await_true, end, worker_process


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    runs = tmp_path / "runs"
    runs.mkdir()
    url = f"sqlite:///{tmp_path / 'queue.db'}"
    paths = {"RUNS": str(runs), "GATE": str(tmp_path / "gate"), "TMPDIR": str(tmp_path)}
    return dict(os.environ) | paths | {"BUQUET_URL": url}


@pytest.fixture
def queue(environment: dict[str, str]) -> Iterator[Queue]:
    with connect(environment["BUQUET_URL"]) as queue:
        yield queue


def scraper(process: object) -> Callable[..., float]:
    """Read the log of a process until it says where its metrics are; return what reads them."""
    stderr = process.stderr  # type: ignore[attr-defined]
    url = next(found[0] for line in stderr if (found := re.search(r"http://127\S+metrics", line)))

    def scrape(name: str, task_type: str | None = None) -> float:
        with urlopen(url, timeout=30) as answer:
            text = answer.read().decode()
        return sum(
            sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
            if sample.name in (name, f"buquet_{name}")
            and sample.labels.get("task_type") == task_type
        )

    return scrape


@pytest.mark.long
def test_a_scrape_has_the_sum_of_all_processes_also_of_one_that_was_replaced(
    environment: dict[str, str], queue: Queue
) -> None:
    arguments = ("--processes=2", "--threads=1", "--metrics-port=0")
    environment["PROMETHEUS_MULTIPROC_DIR"] = f"{environment['TMPDIR']}/another program's"
    with worker_process(environment, WORKER, *arguments) as worker:
        scrape = scraper(worker)
        tasks = queue.submit_many([("sleep", 0.3)] * 8, batch_size=1)
        done = queue.wait([task.id for task in tasks], timeout=60)
        pids = {task.output for task in done}
        before = scrape("tasks_completed_total", "sleep")

        os.kill(min(pids), signal.SIGKILL)
        after_death = scrape("tasks_completed_total", "sleep")
        await_true(lambda: len({each.pid for each in queue.workers()}) == 3)
        tasks = queue.submit_many([("sleep", 0.3)] * 8, batch_size=1)
        more = queue.wait([task.id for task in tasks], timeout=60)
        in_the_end = scrape("tasks_completed_total", "sleep")
        crashes = scrape("process_crashes_total")
        started_at = scrape("process_start_time_seconds")
        files = {path.name for path in Path(environment["TMPDIR"]).glob("buquet-*/counter_*")}
        worker.send_signal(signal.SIGTERM)
        end(worker)

    assert 0 < started_at < done[0].ended_at.timestamp()
    assert len(pids) == 2
    assert crashes == 1
    assert {task.output for task in more} - pids
    assert (before, after_death, in_the_end) == (8, 8, 16)
    assert files == {"counter_1.db", "counter_2.db"}
    assert not list(Path(environment["TMPDIR"]).glob("buquet-metrics-*"))


def test_a_port_that_is_taken_is_an_error_that_names_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(BuquetError, match=f"127.0.0.1:{port}: Address already in use"):
            serve(port, LOOPBACK)
