"""A browser without a screen: it follows links, keeps cookies and sends forms."""

import io
import re
from collections.abc import Iterable
from html.parser import HTMLParser
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode, urljoin, urlsplit
from wsgiref.validate import validator

from attrs import define, field, frozen

from buquet import Queue
from buquet.dashboard import Dashboard

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication

TOKEN = "a-token"
HOST = "127.0.0.1:8765"
LINKS = frozenset({"action", "href", "src"})


class _Reader(HTMLParser):
    """Reads the elements and the text of a page."""

    def __init__(self) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.words: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))

    def handle_data(self, data: str) -> None:
        self.words.append(data)


@frozen
class Answer:
    """What came back."""

    url: str
    status: int
    headers: dict[str, str]
    html: str

    def elements(self, *names: str) -> list[dict[str, str]]:
        """The attributes of all elements of these names. What they link to is a whole path."""
        return [
            attributes
            | {each: urljoin(self.url, attributes[each]) for each in LINKS & attributes.keys()}
            for name, attributes in self._read().elements
            if name in names
        ]

    @property
    def text(self) -> str:
        """All text, with one blank between the pieces."""
        return " ".join(" ".join(self._read().words).split())

    def _read(self) -> _Reader:
        reader = _Reader()
        reader.feed(self.html.replace("<wbr>", ""))
        return reader


@define
class Browser:
    """Looks at a WSGI app, as one browser does."""

    app: WSGIApplication
    cookies: dict[str, str] = field(factory=dict)

    def open(self, url: str, **headers: str) -> Answer:
        """Open a page, and follow where it leads."""
        answer = self.send("GET", url, **headers)
        while answer.status == 303:
            answer = self.send("GET", answer.headers["Location"], **headers)
        return answer

    def post(self, url: str, fields: Iterable[tuple[str, str]] = (), **headers: str) -> Answer:
        """Send a form, as from a page of the dashboard."""
        own = {"sec_fetch_site": "same-origin"} | headers
        return self.send("POST", url, urlencode(list(fields)).encode(), **own)

    def send(self, method: str, url: str, body: bytes = b"", **headers: str) -> Answer:
        """Send one request; the WSGI app is held to the rules."""
        split, answer = urlsplit(url), {}
        environ: dict[str, Any] = {
            "REQUEST_METHOD": method,
            "SCRIPT_NAME": "",
            "PATH_INFO": split.path,
            "QUERY_STRING": split.query,
            "SERVER_NAME": "127.0.0.1",
            "SERVER_PORT": "8765",
            "SERVER_PROTOCOL": "HTTP/1.1",
            "CONTENT_TYPE": "application/x-www-form-urlencoded",
            "CONTENT_LENGTH": str(len(body)),
            "HTTP_HOST": HOST,
            "HTTP_COOKIE": "; ".join(f"{name}={value}" for name, value in self.cookies.items()),
            "wsgi.version": (1, 0),
            "wsgi.url_scheme": "http",
            "wsgi.input": io.BytesIO(body),
            "wsgi.errors": io.StringIO(),
            "wsgi.multithread": True,
            "wsgi.multiprocess": False,
            "wsgi.run_once": False,
        }
        environ |= {f"HTTP_{name.upper()}": value for name, value in headers.items()}

        def start(status: str, headers: list[tuple[str, str]], *_: Any) -> Any:
            answer["status"], answer["headers"] = status, dict(headers)

        chunks = validator(self.app)(environ, start)
        try:
            sent = b"".join(chunks).decode()
        finally:
            chunks.close()  # type: ignore[attr-defined]
        found = answer["headers"]
        if "Set-Cookie" in found:
            name, _, value = found["Set-Cookie"].partition(";")[0].partition("=")
            self.cookies[name] = value
        if "Location" in found:
            found["Location"] = urljoin(url, found["Location"])
        return Answer(url, int(answer["status"][:3]), found, sent)


def open_page(queue: Queue, path: str) -> Answer:
    browser = Browser(Dashboard(queue, token=TOKEN, is_local=True))
    browser.send("GET", f"/?token={TOKEN}")
    return browser.open(f"/queue{path}")


def ids_on(page: Answer) -> list[str]:
    return [each["value"] for each in page.elements("input") if each.get("name") == "id"]


def fields(page: Answer) -> list[tuple[str, str]]:
    """What the last form of a page sends when its button is pressed."""
    form = page.html.rpartition("<form")[2]
    return re.findall(r'name="(\w+)" value="([^"]*)"', form)
