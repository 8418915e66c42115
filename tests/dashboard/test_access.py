"""Who may see the dashboard, and who may change anything."""

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

import pytest

from buquet import ConfigurationError, Queue
from buquet.dashboard import Dashboard, Viewer
from buquet.dashboard.wsgi import MAX_FORM_BYTES
from tests.dashboard.browser import HOST, TOKEN, Browser

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIEnvironment

PAGES = ["/", "/queue", "/queue/tasks", "/queue/report", "/queue/schedules", "/nothing"]


def cancel(browser: Browser, task_id: str, **headers: str) -> int:
    return browser.post("/queue/change", [("id", task_id), ("do", "cancel")], **headers).status


@pytest.mark.parametrize("url", [*PAGES, "/?token=another", "/?token="])
def test_without_the_token_nobody_sees_anything(queue: Queue, url: str) -> None:
    queue.submit("secret")

    answer = Browser(Dashboard(queue, token=TOKEN)).open(url)

    assert answer.status == 403
    assert "secret" not in answer.html


def test_without_the_token_nobody_changes_anything(queue: Queue) -> None:
    task = queue.submit("mail")

    assert cancel(Browser(Dashboard(queue, token=TOKEN)), task.id) == 403
    assert queue.get(task.id).status == "pending"


def test_token_is_removed_from_url_and_hidden_from_scripts(queue: Queue) -> None:
    answer = Browser(Dashboard(queue, token=TOKEN)).send("GET", f"/queue?token={TOKEN}")

    assert (answer.status, answer.headers["Location"]) == (303, "/queue")
    assert "; HttpOnly; SameSite=Lax" in answer.headers["Set-Cookie"]


@pytest.mark.parametrize(
    ("link", "page"),
    [
        (
            f"/queue/tasks?status=failed&token={TOKEN}&arg=a%3D1",
            "/queue/tasks?status=failed&arg=a%3D1",
        ),
        (f"/?token={TOKEN}&token=another", "/"),
        (f"http://{HOST}//evil.example/x?token={TOKEN}", f"http://{HOST}/evil.example/x"),
    ],
)
def test_a_link_with_the_token_leads_to_its_page(queue: Queue, link: str, page: str) -> None:
    assert Browser(Dashboard(queue, token=TOKEN)).send("GET", link).headers["Location"] == page


def test_a_token_may_have_any_characters(queue: Queue) -> None:
    browser = Browser(Dashboard(queue, token="a b;c=%41&ü"))

    assert browser.open("/?token=a%20b%3Bc%3D%2541%26%C3%BC").status == 200


@pytest.mark.parametrize("other", ['{"a": "b"}=[1]', "a:b=1", "x", "=", 'q="\\', "\xff=1"])
def test_cookies_of_other_apps_lock_nobody_out(browser: Browser, other: str) -> None:
    """Browsers send those of all servers on this machine, whatever their port."""
    (own,) = (f"{name}={value}" for name, value in browser.cookies.items())

    assert browser.open("/queue", cookie=f"{other}; {own}; {other}").status == 200
    assert browser.open("/queue", cookie=other).status == 403


def test_a_dashboard_that_would_be_open_to_all_is_refused(queue: Queue) -> None:
    with pytest.raises(ConfigurationError, match="The dashboard needs access control"):
        Dashboard(queue)
    with pytest.raises(ConfigurationError, match="The dashboard needs access control"):
        Dashboard(queue, viewer="ann")  # type: ignore[arg-type]


def test_non_queue_argument_is_rejected_at_construction() -> None:
    with pytest.raises(ConfigurationError, match="as connect"):
        Dashboard("sqlite:///queue.db", token=TOKEN)  # type: ignore[arg-type]


def test_wrong_viewer_return_type_is_rejected_with_a_hint(queue: Queue) -> None:
    browser = Browser(Dashboard(queue, viewer=lambda _: "ann"))  # type: ignore[arg-type, return-value]

    with pytest.raises(ConfigurationError, match="must return a Viewer or None, not 'ann'"):
        browser.open("/queue")


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:8765", "127.0.0.1.evil.example", ""]
)
def test_dns_rebinding_host_header_is_rejected(browser: Browser, host: str) -> None:
    assert browser.open("/queue", host=host).status == 421


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:80", "127.0.0.1:1", "[::1]:8765"])
def test_all_local_host_names_are_accepted(browser: Browser, host: str) -> None:
    assert browser.open("/queue", host=host).status == 200


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"sec_fetch_site": "cross-site"}, 403),
        ({"sec_fetch_site": "same-site"}, 403),
        ({"sec_fetch_site": "none"}, 403),
        ({"sec_fetch_site": "cross-site", "origin": f"http://{HOST}"}, 403),
        ({"origin": "http://evil.example"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "http://127.0.0.1:9999"}, 403),
        ({}, 403),
        ({"origin": f"http://{HOST}"}, 303),
        ({"sec_fetch_site": "same-origin"}, 303),
    ],
)
def test_only_forms_of_the_dashboard_change_anything(
    browser: Browser, queue: Queue, headers: dict[str, str], status: int
) -> None:
    task = queue.submit("mail")
    body = f"do=cancel&id={task.id}".encode()

    assert browser.send("POST", "/queue/change", body, **headers).status == status
    assert queue.get(task.id).status == ("cancelled" if status == 303 else "pending")


@pytest.mark.parametrize("is_told", [True, False], ids=["as WSGI says", "by a proxy alone"])
def test_it_can_be_mounted_anywhere(queue: Queue, is_told: bool) -> None:
    task = queue.submit("mail")
    dashboard = Dashboard(queue, token=TOKEN)

    def site(environ: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        root, path = environ["PATH_INFO"][:6], environ["PATH_INFO"][6:]
        assert root == "/tools"
        name = {"SCRIPT_NAME": root} if is_told else {}
        return dashboard(environ | name | {"PATH_INFO": path}, start)

    browser = Browser(site)
    page = browser.open(f"/tools{'' if is_told else '/'}?token={TOKEN}")

    assert page.url == "/tools/queue"
    links = {each["href"] for each in page.elements("a", "link")}
    assert {"/tools/style.css", "/tools/queue/tasks"} <= links
    answer = browser.post("/tools/queue/change", [("id", task.id), ("do", "cancel")])
    assert answer.headers["Location"] == f"/tools/queue/tasks/{task.id}"


def test_get_request_changes_nothing(browser: Browser, queue: Queue) -> None:
    task = queue.submit("mail")

    assert "Cancel 1 task?" in browser.open(f"/queue/change?do=cancel&id={task.id}").text
    assert queue.get(task.id).status == "pending"


def test_read_only_mode_has_no_buttons_and_rejects_changes(
    queue: Queue,
) -> None:
    task = queue.submit("mail")
    queue.schedules.save("nightly", "mail", cron="@daily")
    browser = Browser(Dashboard(queue, token=TOKEN, read_only=True))
    browser.send("GET", f"/?token={TOKEN}")

    for url in (*PAGES, f"/queue/tasks/{task.id}"):
        assert 'method="post"' not in browser.open(url).html
    assert cancel(browser, task.id) == 403
    assert browser.post("/queue", [("do", "pause")]).status == 403
    assert queue.get(task.id).status == "pending"
    assert not queue.paused()


def test_viewer_callback_identifies_and_authorizes_the_user(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "buquet.dashboard")
    task = queue.submit("mail")
    users = {"ann": Viewer("ann"), "bob": Viewer("bob", may_change=False)}
    browser = Browser(Dashboard(queue, viewer=lambda environ: users.get(environ["HTTP_USER"])))

    assert browser.open("/queue", user="eve").status == 403
    assert browser.open("/queue", user="bob").status == 200
    assert cancel(browser, task.id, user="bob") == 403
    assert cancel(browser, task.id, user="ann") == 303
    assert queue.get(task.id).history[-1].by == "ann"
    assert re.findall(r"'(\w+)' sent the form.*'cancel'.*" + task.id, caplog.text) == ["ann"]


@pytest.mark.parametrize("method", ["PUT", "DELETE", "OPTIONS", "TRACE"])
def test_other_methods_are_refused(browser: Browser, method: str) -> None:
    assert browser.send(method, "/queue").status == 405


def test_form_body_is_read_only_up_to_size_limit(browser: Browser, queue: Queue) -> None:
    task = queue.submit("mail")
    body = b"x=" + b"1" * MAX_FORM_BYTES + f"&do=cancel&id={task.id}".encode()

    answer = browser.send("POST", "/queue/change", body, sec_fetch_site="same-origin")

    assert answer.status == 400
    assert queue.get(task.id).status == "pending"


def test_whatever_a_viewer_causes_names_the_viewer(queue):
    browser = Browser(Dashboard(queue, viewer=lambda _: Viewer("eve")))
    originals = [
        queue.cancel(queue.submit(name, order_key=key).id)
        for name, key in (("a", None), ("b", None), ("c", "7"))
    ]
    queue.schedules.save("tick", "report", every=60)
    before = {task.id: task.version for task in queue.list()}

    browser.post("/queue/change", [("do", "resubmit"), *(("id", each.id) for each in originals)])
    for do in ("trigger", "disable"):
        browser.post("/queue/schedules", [("name", "tick"), ("do", do)])

    changes = [each for task in queue.list() for each in task.history[before.get(task.id, 0) :]]
    assert {(each.event, each.by) for each in changes} == {
        ("created", "eve"),
        ("archived", "eve"),
        ("cancelled", "eve"),
    }
    assert queue.submit("mail").history[0].by == "ann@web-1"
