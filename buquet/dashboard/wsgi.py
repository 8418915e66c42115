"""The dashboard as a WSGI app: access control, and the HTML document around each page."""

import hmac
import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from http import HTTPStatus
from importlib.resources import files
from urllib.parse import parse_qs, quote, unquote, urlencode, urlsplit
lazy from wsgiref.types import StartResponse, WSGIEnvironment

from attrs import evolve

from buquet.client.queue import Queue
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page, Parameters, Redirect, Request, Viewer, root_url
from buquet.dashboard.pages import Pages, error_page
from buquet.dashboard.widgets import button, hidden_field, warning
from buquet.errors import ConfigurationError

_STATIC_FOLDER = files("buquet.dashboard")

REFRESH_SCRIPT = (_STATIC_FOLDER / "script.js").read_text("utf-8")
"""The script that refreshes pages. The policy in `RESPONSE_HEADERS` allows no other script."""

STATIC_FILES = {
    "style.css": ("text/css; charset=utf-8", (_STATIC_FOLDER / "style.css").read_bytes()),
    "icon.svg": ("image/svg+xml", (_STATIC_FOLDER / "icon.svg").read_bytes()),
}
"""The content type and content of each static file, by name."""

MAX_FORM_BYTES = 1_000_000


_SCRIPT_DIGEST = b64encode(sha256(REFRESH_SCRIPT.encode()).digest()).decode()


RESPONSE_HEADERS = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src 'sha256-{_SCRIPT_DIGEST}'; style-src 'self'; "
        "img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; "
        "frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # "no-referrer" would also hide a form's origin
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Content-Type": "text/html; charset=utf-8",
}
"""The default headers of every response."""

_LOCAL_HOST = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:\d+)?", re.IGNORECASE)
"""Matches the `Host` header of a browser on the same machine."""


class Dashboard:
    """A WSGI app that shows queues. Serve it alone, or mount it in another app.

    If a test configures another queue for the Flask extension, an existing dashboard keeps showing
    the original queue.

    Args:
        queues: a queue, or a mapping of names to queues.
        token: a secret that grants access, through a link that ends with `?token=…`.
        viewer: authenticates requests in place of a token. It gets the WSGI environment, and
            returns a `Viewer`, or None to deny access.
        read_only: forbid all changes.
        is_local: refuse requests for any host name but this machine's, to prevent DNS rebinding.

    Raises:
        ConfigurationError: if there is neither a token nor a viewer, or a queue's name is not valid
            in a URL.
    """

    def __init__(
        self,
        queues: Queue | Mapping[str, Queue],
        *,
        token: str | None = None,
        viewer: Callable[[WSGIEnvironment], Viewer | None] | None = None,
        read_only: bool = False,
        is_local: bool = False,
    ) -> None:
        has_access_control = bool(token) if viewer is None else callable(viewer)
        if not has_access_control:
            raise ConfigurationError(
                "The dashboard needs access control: pass a token, or a function as viewer."
            )
        self._pages = Pages({"queue": queues} if isinstance(queues, Queue) else queues)
        self._token = token or ""
        self._viewer = viewer or self._viewer_from_cookie
        self._read_only = read_only
        self._is_local = is_local
        # Browsers send the cookies of one port to all others, so each dashboard has its own name.
        self._cookie_name = f"buquet_{sha256(self._token.encode()).hexdigest()[:8]}"

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Answer a request."""
        status, headers, body = self._answer(environ)
        headers = RESPONSE_HEADERS | headers | {"Content-Length": str(len(body))}
        start_response(f"{status.value} {status.phrase}", list(headers.items()))
        return [b"" if environ["REQUEST_METHOD"] == "HEAD" else body]

    def _answer(self, environ: WSGIEnvironment) -> _Response:
        path = _decode_path(environ.get("PATH_INFO", ""))
        mounted_at = quote(_decode_path(environ.get("SCRIPT_NAME", "")).rstrip("/"))
        if self._is_local and not _LOCAL_HOST.fullmatch(environ.get("HTTP_HOST", "")):
            text = (
                "This dashboard only accepts local connections. Open it on its own machine, at "
                "localhost."
            )
            return _error_response(HTTPStatus.MISDIRECTED_REQUEST, text, path)
        if path[1:] in STATIC_FILES:
            kind, content = STATIC_FILES[path[1:]]
            return HTTPStatus.OK, {"Content-Type": kind}, content
        query = parse_qs(environ.get("QUERY_STRING", ""), errors="replace")
        if "token" in query and self._token:
            return self._log_in(query, path, mounted_at, environ["wsgi.url_scheme"])
        if mounted_at and not path:  # without the slash, relative links would leave the app
            return HTTPStatus.SEE_OTHER, {"Location": f"{mounted_at}/"}, b""
        return self._serve_page(environ, path or "/", query)

    def _serve_page(self, environ: WSGIEnvironment, path: str, query: Parameters) -> _Response:
        """Authorize a request, and render its page."""
        viewer = self._viewer(environ)
        method = environ["REQUEST_METHOD"]
        if not isinstance(viewer, Viewer | None):
            raise ConfigurationError(f"viewer must return a Viewer or None, not {viewer!r}.")
        if viewer is None:
            return self._login_page(path, query, is_form=method == "POST")
        if method not in ("GET", "HEAD", "POST"):
            text = "Method not allowed. Use GET, HEAD or POST."
            return _error_response(HTTPStatus.METHOD_NOT_ALLOWED, text, path)
        if method == "POST" and not _is_same_origin(environ):
            text = "This form was not sent from the dashboard."
            return _error_response(HTTPStatus.FORBIDDEN, text, path)
        request = Request(
            path=path,
            query=query,
            viewer=evolve(viewer, may_change=viewer.may_change and not self._read_only),
            form=_read_form(environ) if method == "POST" else None,
        )
        return _to_response(self._pages.respond(request), path)

    # --- the token

    def _login_page(
        self, path: str, query: Parameters, *, is_form: bool = False, error: str = ""
    ) -> _Response:
        """Ask for a login, and lead back to the page that was refused."""
        text = "You do not have permission to view this page. Log in, and try again."
        fields: list[object] = [hidden_field(name, each) for name in query for each in query[name]]
        if self._token:
            text = "Open the link that was printed when the dashboard started, or enter its token."
            fields.append(tag.label("Token", tag.input(type="password", name="token")))
        body = markup(
            tag.h1("Log in"),
            warning("Your login had ended, so nothing was changed." if is_form else ""),
            tag.p(text),
            tag.form(
                fields,
                tag.p(error, class_="error") if error else None,
                button("Continue"),
                class_="change",
            ),
        )
        return _to_response(Page(title="Log in", body=body, status=HTTPStatus.FORBIDDEN), path)

    def _log_in(
        self, query: dict[str, list[str]], path: str, mounted_at: str, scheme: str
    ) -> _Response:
        """Store the token in a cookie, and redirect to the same URL without it."""
        token = query.pop("token")[0]
        if not self._is_valid_token(token):
            return self._login_page(path, query, error="Invalid token.")
        cookie = f"{self._cookie_name}={quote(token, safe='')}; Path={mounted_at or '/'}"
        terms = f"; HttpOnly; SameSite=Lax{'; Secure' if scheme == 'https' else ''}"
        # Built from the root, so that no path can lead to another site.
        start = root_url(path) + quote(path.lstrip("/")) if path else f"{mounted_at}/"
        if query:
            start += f"?{urlencode(query, doseq=True)}"
        return HTTPStatus.SEE_OTHER, {"Location": start, "Set-Cookie": cookie + terms}, b""

    def _viewer_from_cookie(self, environ: WSGIEnvironment) -> Viewer | None:
        # http.cookies would stop at a malformed cookie, which another local app may have set.
        given = (each.strip().partition("=") for each in environ.get("HTTP_COOKIE", "").split(";"))
        tokens = [unquote(value) for name, _, value in given if name == self._cookie_name]
        return Viewer() if any(map(self._is_valid_token, tokens)) else None

    def _is_valid_token(self, given: str) -> bool:
        return hmac.compare_digest(given.encode("utf-8", "replace"), self._token.encode())


_Response = tuple[HTTPStatus, dict[str, str], bytes]


def _decode_path(given: str) -> str:
    """Return a path as text: WSGI gives its bytes as if they were Latin-1."""
    return given.encode("latin-1", "replace").decode("utf-8", "replace")


def _is_same_origin(environ: WSGIEnvironment) -> bool:
    """Return whether the browser reports that a form came from this dashboard.

    Browsers send `Sec-Fetch-Site` to https and to this machine, and `Origin` to all others.
    """
    site = environ.get("HTTP_SEC_FETCH_SITE")
    if site is not None:
        return bool(site == "same-origin")
    origin = environ.get("HTTP_ORIGIN", "")
    return bool(origin) and urlsplit(origin).netloc == environ.get("HTTP_HOST")


def _read_form(environ: WSGIEnvironment) -> dict[str, list[str]]:
    length = environ.get("CONTENT_LENGTH") or "0"
    size = min(int(length), MAX_FORM_BYTES) if length.isdecimal() else 0
    body: bytes = environ["wsgi.input"].read(size)
    return parse_qs(body.decode("utf-8", "replace"))


def _error_response(status: HTTPStatus, text: str, path: str) -> _Response:
    return _to_response(error_page(text, status), path)


def _to_response(answer: Page | Redirect, path: str) -> _Response:
    if isinstance(answer, Redirect):
        return HTTPStatus.SEE_OTHER, {"Location": answer.to}, b""
    start = root_url(path)
    head = tag.head(
        tag.meta(charset="utf-8"),
        tag.meta(name="viewport", content="width=device-width, initial-scale=1"),
        tag.title(f"{answer.title} · buquet"),
        tag.link(rel="icon", href=f"{start}icon.svg"),
        tag.link(rel="stylesheet", href=f"{start}style.css"),
    )
    body = tag.body(tag.main(answer.body, class_="buquet"), tag.script(Markup(REFRESH_SCRIPT)))
    document = "<!doctype html>" + tag.html(head, body, lang="en")
    return answer.status, {}, document.encode("utf-8", "replace")
