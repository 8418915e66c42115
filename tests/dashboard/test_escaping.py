"""Whatever others have written, it is shown as text, and each page loads nothing but its style."""

from base64 import b64encode
from datetime import timedelta
from functools import partial
from hashlib import sha256

import pytest

from buquet import PermanentError, Queue, Worker
from buquet.core import transitions
from buquet.core.records import Ended, Progress
from tests.dashboard.browser import Answer, Browser
from tests.support.values import HOSTILE_TEXT
from tests.support.workers import claim_task, write_heartbeat

ELEMENTS = {
    *("html", "head", "meta", "title", "link", "body", "main", "header", "nav", "section"),
    *("h1", "h2", "p", "a", "span", "div", "time", "code", "pre", "strong", "progress"),
    *("dl", "dt", "dd", "ul", "ol", "li", "table", "thead", "tbody", "tr", "th", "td"),
    *("form", "fieldset", "legend", "label", "input", "datalist", "option", "button"),
    *("figure", "figcaption", "svg", "g", "rect", "details", "summary"),
}


def assert_harmless(page: Answer) -> None:
    read = page._read().elements
    assert read[-1] == ("script", {})
    others = read[:-1]
    assert {name for name, _ in others} <= ELEMENTS
    attributes = {attribute for _, each in others for attribute in each}
    assert not [each for each in attributes if each.startswith("on") or each in ("style", "src")]
    links = [each[name] for _, each in others for name in ("href", "action") if name in each]
    assert all(link.startswith(("./", "../", "?", "#")) for link in links)
    assert "\u202e" not in page.html
    assert "\x1b" not in page.html


def test_untrusted_text_is_html_escaped(browser: Browser, queue: Queue) -> None:
    worker = Worker(queue, check=False)

    @worker.task("mail", max_retries=0)
    def mail(_: object) -> None:
        raise PermanentError(HOSTILE_TEXT)

    failed = queue.submit("mail", {HOSTILE_TEXT: HOSTILE_TEXT}, headers={"label": HOSTILE_TEXT})
    worker.drain()
    spoilt = queue.submit("mail").id
    claim_task(queue, spoilt)
    error = "Error: x (<img src=x onerror=a>\u202e\x1b[2J:1)"
    queue.ledger.change(
        spoilt,
        lambda batch, facts: transitions.change_tasks(
            batch, facts, partial(transitions.fail, facts=facts, error=error)
        ),
    )
    waits = queue.submit("pay", HOSTILE_TEXT)
    queue.cancel(waits.id, reason=HOSTILE_TEXT, by=HOSTILE_TEXT)
    running = queue.submit("pay", HOSTILE_TEXT)
    progress = {running.id: Progress(7e9, HOSTILE_TEXT, queue.now())}
    write_heartbeat(queue, running=(running.id,), progress=progress)
    queue.schedules.save("nightly", "pay", HOSTILE_TEXT, every=timedelta(hours=1))

    pages = [
        browser.open(url)
        for url in (
            "/queue",
            "/queue/tasks",
            f"/queue/tasks/{failed.id}",
            f"/queue/tasks/{waits.id}",
            "/queue/schedules",
            "/queue/report",
        )
    ]
    for page in pages:
        assert page.status == 200
        assert_harmless(page)
    assert "&lt;script&gt;alert(1)&lt;/script&gt;" in pages[2].html
    assert "<img src=x onerror=a>" in pages[-1].text


def test_line_breaks_and_tabs_in_an_error_are_not_escaped(browser: Browser, queue: Queue) -> None:
    worker = Worker(queue, check=False)

    @worker.task("import")
    def fail(title: str) -> None:
        raise PermanentError(f"{title}:\r\n\t<3>")

    task = queue.submit("import", "Bad rows")
    worker.drain()

    for url in ("/queue/tasks", f"/queue/tasks/{task.id}"):
        page = browser.open(url)
        assert "Bad rows:\n    &lt;3&gt;" in page.html
        assert "Bad rows:\\" not in page.html


@pytest.mark.parametrize(
    "url",
    [
        "/queue/tasks?type=%3Cscript%3E&error=%22%3E%3Cimg%20src=x%3E&page=%3Cb%3E",
        "/queue/tasks?status=%3Cscript%3E",
        "/queue/report?arg=%22%3E%3Cimg%20src=x%3E&further=%3Cb%3E",
        "/queue/report?arg=%3Cscript%3E",
        "/queue/tasks?sort=%22%3E%3Cscript%3E&%22%3E%3Cscript%3E=%22%3E%3Cscript%3E",
        "/queue?refresh=%22%3E%3Cscript%3E&after=9999999d",
        "/queue/tasks?since=9999999d&until=0001-01-01T00:00:00Z",
        "/queue/change?which=all&do=cancel&asked_at=9999-12-31T23:59:59Z",
        "/queue/tasks?since=%3Cscript%3E",
        "/queue/tasks/%3Cscript%3E",
        "/queue/tasks/../../../etc/passwd",
        "/queue/%00",
        "/%3Cscript%3E",
        "//evil.example/",
        "/queue//evil.example",
        "/queue/tasks?page=99999999999999999999",
        "/queue/tasks?page=-1&since=" + "9" * 5000 + "d",
        "/queue/tasks/%ff%fe",
    ],
)
def test_request_url_cannot_inject_html(browser: Browser, url: str) -> None:
    page = browser.open(url)

    assert page.status in (200, 400, 404)
    assert_harmless(page)


def test_invalid_worker_counts_do_not_break_the_chart(browser: Browser, queue: Queue) -> None:
    now = int(queue.now().timestamp() // 60)
    write_heartbeat(queue, ended=(Ended(now, 2**62, failed=-5), Ended(now - 1, 1), Ended(2**60, 1)))

    page = browser.open("/queue")

    assert page.status == 200
    assert "completed 0 failed 0 expired" in page.text
    assert all(0 < int(each["height"]) <= 100 for each in page.elements("rect"))


def test_every_response_has_strict_content_security_policy(browser: Browser) -> None:
    script = browser.open("/queue").html.partition("<script>")[2].partition("</script>")[0]
    digest = b64encode(sha256(script.encode()).digest()).decode()
    for url in ("/", "/queue", "/style.css", "/nothing", "/?token=wrong"):
        headers = browser.send("GET", url).headers
        assert headers["Content-Security-Policy"] == (
            f"default-src 'none'; script-src 'sha256-{digest}'; style-src 'self'; "
            "img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; "
            "frame-ancestors 'none'"
        )
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert headers["Cache-Control"] == "no-store"
