"""The dashboard in a real browser, as people use it: with a mouse, by keyboard, and on a phone."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from threading import Event
from typing import TYPE_CHECKING

import pytest
from attrs import frozen

from buquet import Queue, StoreUnavailable, connect
from buquet.core.records import Progress
from buquet.dashboard import Dashboard
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.dashboard.browser import TOKEN
from tests.dashboard.bulk_actions import check_bulk_actions
from tests.dashboard.failures import fail_tasks
from tests.dashboard.refusals import check_ended_login, check_refused_fields
from tests.dashboard.serving import serving
from tests.support.chromium import Chromium
from tests.support.postgres import postgres_server
from tests.support.values import HOSTILE_TEXT
from tests.support.workers import claim_task, write_heartbeat

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIEnvironment

pytestmark = pytest.mark.long

LONG = "/usr/share/fonts/truetype/" + "very_long_name_" * 12


@frozen
class Site:
    """A dashboard that people have opened by its link."""

    url: str
    window: Chromium

    def open(self, path: str) -> None:
        self.window.open(f"{self.url}{path}")

    @property
    def path(self) -> str:
        return self.window.url.removeprefix(self.url)


@pytest.fixture
def store(clock: FakeClock) -> FaultyStore:
    return FaultyStore(MemoryStore(clock))


@pytest.fixture
def queue(store: FaultyStore) -> Queue:
    return Queue(store, by="ann@web-1")


@pytest.fixture
def site(queue: Queue, window: Chromium) -> Iterator[Site]:
    with serving(Dashboard(queue, token=TOKEN, is_local=True)) as url:
        window.set_screen(1280)
        window.open(f"{url}/?token={TOKEN}")
        window.complaints()
        yield Site(url, window)


def test_a_task_is_found_and_changed_in_every_way(site: Site, queue: Queue) -> None:
    queue.submit_many([("mail", {"to": f"{n}@example.org"}) for n in range(60)])
    assert site.path == "/queue"  # without the token

    site.window.click("Tasks")
    site.window.click("Older →")
    assert "Page 2" in site.window.text
    site.window.type("Input", '"51@EXAMPLE')
    site.window.click("Show")
    assert site.window.text.count("@example.org") == 1
    site.window.click("mail")
    task_id = site.path.rpartition("/")[2]

    def press(change: str) -> str:
        site.window.click(change)
        return queue.get(task_id).status

    assert press("Cancel") == "cancelled"
    assert press("Replay") == "pending"
    assert press("Expire") == "expired"
    assert press("Resubmit") == "archived"
    assert queue.get(site.path.rpartition("/")[2]).input == {"to": "51@example.org"}


def test_selected_or_all_matching_tasks_change_after_confirmation(site: Site, queue: Queue) -> None:
    first, second, third = fail_tasks(queue, "a", "b", "c")
    waits = queue.submit("mail").id

    site.open("/queue/tasks?status=failed")
    for each in (first, second):
        site.window.click(f"Select mail {each[:8]}…0000")
    site.window.click("Replay")
    assert "Replay 2 tasks?" in site.window.text
    assert queue.get(first).status == "failed"
    site.window.click("Replay 2 tasks")
    assert "2 tasks replayed" in site.window.text

    site.window.click("Back to the tasks")
    site.window.click("Select all on this page")
    site.window.click("Archive")
    assert "Archive 1 task?" in site.window.text
    site.window.click("Back")
    site.window.click("all that match the filters")
    site.window.click("Archive")
    site.window.click("Archive 1 task")

    statuses = [queue.get(each).status for each in (first, second, third, waits)]
    assert statuses == ["pending", "pending", "archived", "pending"]


def test_a_type_is_paused_and_resumed(site: Site, queue: Queue, clock: FakeClock) -> None:
    queue.submit("mail")
    queue.submit("pay")
    clock.advance(seconds=10)  # until the next look at the queue
    site.open("/queue")

    site.window.click("Pause pay")
    assert set(queue.paused()) == {"pay"}
    site.window.click("Resume pay")
    assert not queue.paused()


def test_a_form_can_be_sent_again_after_the_back_button(site: Site, queue: Queue) -> None:
    site.open(f"/queue/tasks/{queue.submit('mail').id}")
    site.window.run(
        "const form = document.querySelector('form[method=post]');"
        "const options = {bubbles: true, cancelable: true};"
        "window.send = () => form.dispatchEvent(new Event('submit', options));"
        "send();"
    )
    assert site.window.run("return send()") is False

    site.window.run("dispatchEvent(new PageTransitionEvent('pageshow', {persisted: true}))")

    assert site.window.run("return send()") is True


def test_a_double_click_submits_one_task(queue: Queue, window: Chromium) -> None:
    (failed,) = fail_tasks(queue, 1)
    dashboard, forms, both = Dashboard(queue, token=TOKEN), [], Event()

    def slow(environ: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        if environ["REQUEST_METHOD"] == "POST":
            forms.append(environ)
            if len(forms) == 2:
                both.set()
            both.wait(0.5)
        return dashboard(environ, start)

    with serving(slow) as url:
        window.open(f"{url}/?token={TOKEN}")
        window.open(f"{url}/queue/tasks/{failed}")
        window.run(
            "const button = document.querySelector('[value=resubmit]');"
            "button.click(); setTimeout(() => button.click(), 100)"
        )
        window.wait_until("document.body.innerText.includes('pending')")

    assert len(forms) == 1


def test_back_button_does_not_select_other_tasks(
    site: Site, queue: Queue, clock: FakeClock
) -> None:
    """Browsers fill in forms again by the order of their fields, and tasks move on in a list."""
    ticked, *_ = (queue.submit("old").id for _ in range(3))
    site.open("/queue/tasks")
    site.window.click(f"Select old {ticked[:8]}…0000")
    site.window.click("old")
    clock.advance(seconds=1)
    queue.submit("new")

    site.window.back()

    ticks = "[...document.querySelectorAll('[name=id]:checked')].map(each => each.value)"
    assert "new" in site.window.text
    assert set(site.window.run(f"return {ticks}")) <= {ticked}


def test_dashboard_is_operable_by_keyboard(site: Site, queue: Queue, clock: FakeClock) -> None:
    fail_tasks(queue, LONG)
    queue.submit_many([("mail", n) for n in range(25)])
    queue.schedules.save("nightly", "mail", cron="@daily")
    clock.advance(seconds=10)

    for path in ("/queue", "/queue/tasks", "/queue/schedules"):
        site.open(f"{path}?refresh=off")  # or the page may change under the keys
        controls = site.window.run(
            "return [...document.querySelectorAll('a, button, select, input:not([type=hidden])')]"
            ".filter(each => each.name !== 'which' || each.checked).length"
        )
        names = [site.window.tab() for _ in range(controls)]
        assert names[0] == "Skip to content"
        assert all(names), names

    site.open("/queue")
    site.window.tab()
    site.window.press("Enter")
    assert site.window.tab() == "Update: 10 s"
    while site.window.tab() != "Pause mail":
        pass
    site.window.press("Enter")
    site.window.wait_until("document.body.innerText.includes('Resume')")
    assert set(queue.paused()) == {"mail"}


def test_every_page_is_readable_on_each_screen_and_breaks_no_rule(
    site: Site, queue: Queue, clock: FakeClock
) -> None:
    failed, hostile = fail_tasks(queue, LONG, HOSTILE_TEXT)
    waits = queue.submit("shop.invoices." + "render_" * 9, {"path": LONG}, ttl=timedelta(minutes=2))
    runs = queue.submit("mail", HOSTILE_TEXT).id
    claim_task(queue, runs)
    write_heartbeat(queue, running=(runs,), progress={runs: Progress(0.4, LONG, queue.now())})
    write_heartbeat(queue, id=f"web-{'2' * 60}", running=())
    queue.pause("mail")
    queue.schedules.save("nightly", "mail", cron="@daily")
    clock.advance(seconds=10)
    tasks = [f"/queue/tasks/{each}" for each in (failed, hostile, waits.id, runs)]
    question = "/queue/change?which=all&do=resubmit"
    pages = ["/queue", "/queue/tasks", *tasks, "/queue/report", "/queue/schedules", question]

    for width, scheme in ((1280, "light"), (1280, "dark"), (390, "light"), (390, "dark")):
        site.window.set_screen(width, scheme=scheme)
        for page in pages:
            site.open(page)
            assert site.window.faults() == [], (page, width, scheme)


def test_auto_refresh_keeps_focus_and_survives_an_outage(
    site: Site, queue: Queue, store: FaultyStore, clock: FakeClock
) -> None:
    queue.submit("mail")
    clock.advance(seconds=10)
    site.open("/queue")
    while site.window.tab() != "Pause mail":
        pass

    queue.submit("earlier")
    clock.advance(seconds=10)
    site.window.run(
        "document.querySelector('[data-refresh]').dataset.refresh = 0.01; waitToRefresh()"
    )
    site.window.wait_until("document.body.innerText.includes('earlier')")
    assert site.window.run("return document.activeElement.ariaLabel") == "Pause mail"
    refreshed = site.window.text
    site.open("/queue")
    assert site.window.text == refreshed

    store.fail_before(len(store.calls) + 1, StoreUnavailable("The store is away."))
    clock.advance(seconds=10)
    site.window.run("return refresh()")
    assert "The store is away" in site.window.text
    clock.advance(seconds=10)
    site.window.run("return refresh()")
    assert "earlier" in site.window.text


def test_a_page_says_when_the_dashboard_is_gone(queue: Queue, window: Chromium) -> None:
    queue.submit("mail")
    with serving(Dashboard(queue, token=TOKEN, is_local=True)) as url:
        window.open(f"{url}/?token={TOKEN}")

    window.run("return refresh()")

    assert "No connection. This is the last known state." in window.text
    assert "mail" in window.text


def test_a_named_queue_is_seen_paused_and_resumed_after_a_deploy(site: Site, queue: Queue) -> None:
    write_heartbeat(queue, queue_by_type={"send": "default", "resize": "video"})
    write_heartbeat(queue, id="new", queue_by_type={"send": "mail"}, started_at=queue.now())
    call = {"task": "shop.greet", "backend": "default", "args": [], "kwargs": {}}
    for task_type, input in (("send", None), ("resize", None), ("django:mail", call)):
        queue.submit(task_type, input)
        queue.mark_expired(queue.submit(task_type, input).id)
    row = "[aria-label='Tasks by queue'] tr:has(a[href$='queue=mail'])"

    def link(column: str) -> list[str]:
        found = f"""document.querySelector("{row} [data-label={column}] a")"""
        return site.window.run(f"return [{found}.text, {found}.href]")

    site.window.click("Pause all")  # any change has the overview read again
    site.window.click("Resume all")
    site.window.click("Pause queue mail")
    assert list(queue.paused()) == ["queue mail"]
    assert link("Ready")[0] == "2"
    assert "ignore the pause" not in site.window.text
    assert site.window.faults() == []
    site.window.click("Resume queue mail")
    assert queue.paused() == {}

    site.window.open(link("Expired")[1])
    shown = [name for name in ("send", "shop.greet", "resize") if name in site.window.text]
    assert shown == ["send", "shop.greet"]
    site.window.click("all that match the filters")
    site.window.click("Archive")
    site.window.click("Archive 2 tasks")
    assert [task.task_type for task in queue.list("expired")] == ["resize"]


def test_a_header_links_to_its_tasks_and_stays_text(site: Site, queue: Queue) -> None:
    value = '<i>Zoë "100%" & a=b</i>'
    own, _ = (queue.submit("mail", headers={"user": text}) for text in (f"{value} ", value))
    site.open(f"/queue/tasks/{own.id}")

    site.window.click(value)
    site.window.click("Show")

    listed = "return [...document.querySelectorAll('input[name=id]')].map(box => box.value)"
    assert site.window.run(listed) == [own.id]
    assert site.window.run("return document.querySelector('i')") is None


@pytest.mark.parametrize(
    "kind",
    ["sqlite", *(pytest.param(kind, marks=pytest.mark.heavy) for kind in ("seaweed", "postgres"))],
)
def test_bulk_action_accounts_for_each_task_and_a_reload_changes_nothing(kind, request, window):
    with ExitStack() as stack:
        if kind == "postgres":
            queue = stack.enter_context(
                connect(stack.enter_context(postgres_server()).create_database())
            )
        else:
            queue = Queue(request.getfixturevalue(f"{kind}_store"))
        url = stack.enter_context(serving(Dashboard(queue, token=TOKEN, is_local=True)))
        window.set_screen(1280)
        window.open(f"{url}/?token={TOKEN}")

        check_bulk_actions(window, queue, f"{url}/queue/tasks")


def test_refused_form_is_shown_again_with_its_error(site: Site, queue: Queue) -> None:
    check_refused_fields(site.window, queue, f"{site.url}/queue/tasks")


def test_ended_login_leads_back_to_the_form(site: Site, queue: Queue) -> None:
    def enter_token() -> None:
        for token in ("mistyped", TOKEN):
            site.window.type("Token", token)
            site.window.click("Continue")

    check_ended_login(site.window, queue, f"{site.url}/queue/tasks", enter_token)
