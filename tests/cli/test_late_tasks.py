"""Every view counts the tasks that the next sweep will expire."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from buquet import Limit, Queue, Sweeper, Worker, connect
from buquet.cli.commands.live import _screen_lines
from buquet.client.query import counting, stats
from buquet.client.query.selection import Selection
from buquet.client.query.stats import LateCount
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.dashboard.browser import open_page
from tests.support.workers import claim_task


def late(queue: Queue, **filters: Any) -> LateCount:
    return queue.inspector.count_late(Selection.of({"status": "expired", **filters}))


@pytest.mark.long
def test_each_view_says_how_many_are_late(cli: Callable[..., Any], queue: Queue) -> None:
    marked = queue.mark_expired(queue.submit("fax").id)
    first, _ = queue.submit_many([("fax", "ann"), ("fax", "bob")], ttl_seconds=0)
    notice = "2 tasks are past their deadline and wait for a sweep."

    listed = cli("list", "-s", "expired", "--fields", "id")

    assert listed.stdout == f"{marked.id}\n"
    assert notice in listed.stderr
    assert "1 task is past" in cli("list", "-s", "expired", "--input", "ann").stderr
    assert "1 task is past" in cli("status", first.id).stderr
    assert cli("list", "-s", "expired", "-t", "*mail").stderr == "No tasks match.\n"
    assert cli("list", "-s", "failed").stderr == "No tasks match.\n"
    assert notice in cli("resubmit", "-s", "expired", "--dry-run").stderr
    assert "late\tfax\t2\n" in cli("stats").stdout
    assert f"warn\tdeadlines\t{notice}" in cli("doctor").stdout
    assert notice in map(str, _screen_lines(queue, 80))
    assert notice in open_page(queue, "").text
    assert notice in open_page(queue, "/tasks?status=expired").text
    assert "expired: 2\n" in cli("sweep").stdout
    assert cli("list", "-s", "expired").stderr == ""


@pytest.mark.parametrize("read_at_most", [0, 100])
@pytest.mark.parametrize("place", ["memory:", "sqlite:///{}/queue.db"])
def test_the_count_is_what_a_sweep_expires(
    place: str, read_at_most: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counting, "MAX_EXACT_BATCHES", read_at_most)
    clock = FakeClock()
    with connect(place.format(tmp_path), clock=clock) as queue:
        Worker(queue).task("limited", limit=Limit("api", concurrency=1))(lambda _: None)
        queue.pause("paused")
        for name in ("mixed", "paused", "limited"):
            tasks = queue.submit_many([(name, 0, {"ttl_seconds": ttl}) for ttl in (9, 999, None)])
        queue.submit("waiting", depends_on=tasks[-1], ttl_seconds=9)
        queue.submit("django:default", {"task": "shop.mail"}, ttl_seconds=9)
        queue.submit("just_now", ttl_seconds=120.2)
        claim_task(queue, queue.submit("lost", ttl_seconds=9).id)
        claim_task(
            queue, queue.submit("busy", unique=True, ttl_seconds=9).id, lease=timedelta(hours=1)
        )
        queue.cancel(queue.submit_many([("ended", 0, {"ttl_seconds": 9}), ("ended", 1)])[0].id)
        clock.advance(120.5)
        names = ("mixed", "paused", "limited", "waiting", "shop.mail", "just_now", "lost")

        found = {each.name: each.unfinished for each in queue.stats().by_name}

        assert {name for name in found if found[name].late == 1} == set(names)
        assert (found["mixed"].ready, found["waiting"].waiting) == (2, 0)
        assert late(queue) == late(queue, since=clock.now() - timedelta(seconds=5)) == LateCount(7)
        assert late(queue, task_type="shop.*") == late(queue, worker="web-1") == LateCount(1)
        assert Sweeper(queue).sweep_once().expired == 7
        assert late(queue) == stats.total_late(queue.stats()) == LateCount()


@pytest.mark.long
def test_a_large_queue_is_sampled_without_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    store = FaultyStore(MemoryStore(FakeClock()))
    queue = Queue(store)
    for _ in range(300):
        queue.submit("single", ttl_seconds=0)
        queue.submit_many([("mixed", 0, {"ttl_seconds": ttl}) for ttl in (0, 999, None)])
    store.calls.clear()

    assert late(queue).notice.startswith("About 600 tasks")
    assert len(store.calls) == 41
    mixed = queue.stats().unfinished["mixed"]
    assert (mixed.late, mixed.ready) == (300, 600)
    assert "a sample had none" in late(queue, input="rare").notice
    monkeypatch.setattr(counting, "QUICK_COUNT_DUE_KEYS", 200)
    assert late(queue).notice.startswith("At least 200 tasks")
    assert {call.op for call in store.calls} == {"get", "list"}
