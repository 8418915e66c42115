"""`make docs` builds a site without warnings, whose search and reference work in a browser."""

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlencode, urlsplit

import pytest
from attrs import fields

import buquet
import buquet.store
import buquet.testing
from tests.docs.reading import ROOT
from tests.support.chromium import Chromium, chromium

pytestmark = pytest.mark.long

PAGE_BY_SEARCH = {
    "exponential backoff": "workers",
    "dead letter queue": "operations",
    "graceful shutdown": "long-tasks",
    "health check": "platforms",
    "rate limit": "limits",
    "periodic tasks": "schedules",
    "deduplication": "unique",
    "transactional outbox": "transactions",
    "latency": "performance",
    "throughput": "performance",
    "result backend": "migrating",
    "multi-tenant": "limits",
}
INTEGRATIONS = {
    "buquet.contrib.django.backend.BuquetBackend.enqueue",
    "buquet.contrib.django.get_queue",
    "buquet.contrib.django.submit_on_commit",
    "buquet.contrib.django.tasks",
    "buquet.contrib.flask.Buquet.init_app",
    "buquet.contrib.sqlalchemy.Outbox",
    "buquet.contrib.sqlalchemy.submit_on_commit",
    "buquet.store.s3.S3Store",
    "buquet.store.sqlite.SqliteStore",
    "buquet.testing.plugin.buquet_queue",
}
INTERNALS = {
    "buquet.Backlog.count_batch",
    "buquet.Queue.intake",
    "buquet.Queue.ledger",
    "buquet.Queue.opener",
    "buquet.Schedule.to_plan",
    "buquet.Task.extra",
}


def build(site: Path) -> None:
    """Run `make docs` with the tools in this environment, without installing anything."""
    variables = [f"BIN={Path(sys.executable).parent}", "DOCS_READY=", f"DOCS_OUT={site}"]
    subprocess.run(["make", "docs", *variables], cwd=ROOT, check=True)


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *args: object) -> None:
        pass


@contextmanager
def serving(site: Path) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=site)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def check_links(site: Path) -> None:
    """Check that local links have targets, and that pages load nothing from other hosts."""
    for page in site.rglob("*.html"):
        links = re.findall(r'<(\w+)[^<>]* (?:href|src)="([^"#]+)', page.read_text("utf-8"))
        for tag, link in set(links):
            url = urlsplit(link)
            if url.netloc:
                assert tag == "a", (page, link)
            else:
                assert (page.parent / unquote(url.path)).is_file(), (page, link)


def public_names() -> set[str]:
    members = {
        "buquet": buquet.__all__,
        "buquet.store": set(buquet.store.__all__) - {"Store"},
        "buquet.testing": buquet.testing.__all__,
        "buquet.Filters": buquet.Filters.__annotations__,
        "buquet.SubmitOptions": buquet.SubmitOptions.__annotations__,
        "buquet.HandlerOptions": (
            buquet.HandlerOptions.__annotations__.keys() - buquet.SubmitOptions.__annotations__
        ),
        "buquet.Task": {each.name for each in fields(buquet.Task)} - {"extra"},
    }
    for kind in (buquet.Queue, buquet.Worker, buquet.TaskContext, buquet.Store):
        members[f"buquet.{kind.__name__}"] = [name for name in dir(kind) if name[0] != "_"]
    return {f"{owner}.{name}" for owner, names in members.items() for name in names}


def check_reference(browser: Chromium, url: str) -> None:
    descriptions = {}
    for page in ROOT.glob("docs/reference/*.rst"):
        browser.open(f"{url}/docs/reference/{page.stem}.html")
        descriptions |= browser.run(
            "return [...document.querySelectorAll('dt.py[id]')].map(each => "
            "[each.id, each.parentNode.querySelector(':scope > dd').textContent.trim()])"
        )

    assert (public_names() | INTEGRATIONS) - descriptions.keys() == set()
    assert INTERNALS & descriptions.keys() == set()
    assert [name for name, text in descriptions.items() if not text] == []


def first_results(browser: Chromium, url: str, words: str) -> list[str]:
    browser.open(f"{url}/search.html?{urlencode({'q': words})}")
    links = "document.querySelectorAll('.search > li > a')"
    summary = "document.querySelector('.search-summary')?.textContent.trim()"
    browser.wait_until(f"{links}.length >= 3 || {summary}")
    return browser.run(f"return [...{links}].slice(0, 3).map(each => each.pathname)")


def check_search(browser: Chromium, url: str) -> None:
    missed = {
        words: found
        for words, page in PAGE_BY_SEARCH.items()
        if f"/docs/{page}.html" not in (found := first_results(browser, url, words))
    }

    assert missed == {}


# A single test, because each xdist process would build the site again for a shared fixture.
def test_the_site_builds_with_a_complete_reference_and_working_search(tmp_path: Path) -> None:
    site = tmp_path / "site"

    build(site)

    check_links(site)
    with serving(site) as url, chromium() as browser:
        check_reference(browser, url)
        check_search(browser, url)
