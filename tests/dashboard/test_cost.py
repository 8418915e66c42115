"""What the dashboard costs: requests are counted, and however many pages are open, they are few."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from buquet import PermanentError, Queue, StoreUnavailable, Worker
from buquet.dashboard import Dashboard
from buquet.dashboard.budget import MAX_STORE_REQUESTS_PER_PAGE
from buquet.dashboard.snapshot import REFRESH_SECONDS
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.dashboard.browser import TOKEN, Browser
from tests.support.workers import RUNNING_TASK_ID, claim_task, write_heartbeat

PAGES = 50


@pytest.fixture
def store(clock: FakeClock) -> FaultyStore:
    return FaultyStore(MemoryStore(clock))


@pytest.fixture
def queue(store: FaultyStore) -> Queue:
    return Queue(store)


def spent(store: FaultyStore) -> Counter[str]:
    """How many requests there were since this was asked last."""
    counted = Counter(call.op for call in store.calls)
    store.calls.clear()
    return counted


def open_at_once(browser: Browser, pages: int) -> set[int]:
    ready = Barrier(pages)

    def open_one(_: int) -> int:
        ready.wait(30)
        return browser.open("/queue").status

    with ThreadPoolExecutor(pages) as pool:
        return set(pool.map(open_one, range(pages)))


@pytest.mark.long
def test_fifty_open_pages_cost_as_much_as_one(
    browser: Browser, queue: Queue, store: FaultyStore, clock: FakeClock
) -> None:
    write_heartbeat(queue, names={RUNNING_TASK_ID: "email"})
    write_heartbeat(queue, id="web-2-1-aaaaaa", names={RUNNING_TASK_ID: "email"})
    spent(store)

    for _ in range(6):  # a minute
        assert open_at_once(browser, PAGES) == {200}
        assert spent(store) == {"list": 5, "get": 3}
        assert browser.open("/queue").status == 200
        assert not spent(store)
        clock.advance(REFRESH_SECONDS)


@pytest.mark.long
def test_expensive_overview_is_cached_longer(
    browser: Browser, queue: Queue, store: FaultyStore, clock: FakeClock
) -> None:
    for _ in range(100):
        queue.submit("mail")
    for n in range(100):
        write_heartbeat(queue, id=f"web-{n}")
    spent(store)

    assert browser.open("/queue").status == 200
    assert spent(store).total() > 200
    clock.advance(REFRESH_SECONDS)
    assert browser.open("/queue").status == 200
    assert not spent(store)


@pytest.mark.long
def test_of_many_failures_only_a_sample_is_read(
    browser: Browser, queue: Queue, store: FaultyStore
) -> None:
    worker = Worker(queue, check=False)

    @worker.task("mail", max_retries=0)
    def mail(_: object) -> None:
        raise PermanentError("no")

    for _ in range(200):
        queue.submit("mail")
    worker.drain()
    spent(store)

    assert "Failed ~200" in browser.open("/queue").text
    assert spent(store).total() <= 150


def test_unavailable_store_is_queried_once_for_all_pages(
    browser: Browser, store: FaultyStore
) -> None:
    store.fail_before(1, StoreUnavailable("The store is away."))

    assert open_at_once(browser, PAGES) == {503}
    assert spent(store).total() == 1
    assert 'data-refresh="10"' in browser.open("/queue").html  # it may be back then


@pytest.mark.long
def test_search_for_rare_tasks_stops_at_its_budget_and_says_so(
    browser: Browser, queue: Queue, store: FaultyStore
) -> None:
    for _ in range(MAX_STORE_REQUESTS_PER_PAGE + 10):
        queue.submit("mail")
    spent(store)

    page = browser.open("/queue/tasks?status=pending&error=never")

    assert spent(store).total() <= MAX_STORE_REQUESTS_PER_PAGE
    assert "Nothing yet in the first 249 tasks. Search further" in page.text
    assert "No tasks match" not in page.text


def test_the_page_of_a_task_costs_two_reads_and_one_for_pauses(
    browser: Browser, queue: Queue, store: FaultyStore
) -> None:
    waits, runs = queue.submit("mail"), queue.submit("mail")
    claim_task(queue, runs.id)
    write_heartbeat(queue, running=(runs.id,))
    spent(store)

    browser.open(f"/queue/tasks/{waits.id}")
    assert spent(store)["list"] == 1  # the workers, which all pages then share

    for task, reads in ((waits, 3), (runs, 2)):
        browser.open(f"/queue/tasks/{task.id}")
        assert spent(store) == {"get": reads}


def test_unauthorized_requests_make_no_store_requests(queue: Queue, store: FaultyStore) -> None:
    stranger = Browser(Dashboard(queue, token=TOKEN))
    spent(store)

    stranger.open("/queue")

    assert not spent(store)


def test_list_of_an_order_key_reads_only_that_keys_batches(browser, queue, store):
    ordered = queue.submit("mail", order_key="ann")
    for _ in range(30):
        queue.submit("mail")
    spent(store)

    page = browser.open("/queue/tasks?order_key=ann")

    assert ordered.id in page.html
    assert spent(store).total() <= 3
