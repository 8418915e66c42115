"""What pages take and give, whoever frames them: a web server of their own, or an admin site."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from urllib.parse import quote, urlencode

from attrs import field, frozen

from buquet.core.model import Task
from buquet.dashboard.markup import Markup


def home(path: str) -> str:
    """Return the way from a page to the start of the dashboard.

    >>> home("/"), home("/mail/tasks")
    ('./', '../')
    """
    return "../" * (path.count("/") - 1) or "./"


@frozen
class Viewer:
    """Who looks at the dashboard."""

    name: str | None = None
    """Goes into the histories of the tasks that they change; None for the name of the queue."""
    may_change: bool = True
    """Whether they may change anything, or only look."""


def own_name(task: Task) -> str:
    """Return the name of a task."""
    return task.name


@frozen(kw_only=True)
class Request:
    """What is asked for. Whoever frames the pages has checked that the viewer may ask for it."""

    path: str
    """The path below the dashboard, from its `/` on: `/mail/tasks`."""
    viewer: Viewer
    query: Mapping[str, Sequence[str]] = field(factory=dict)
    """The values in the URL, by name."""
    form: Mapping[str, Sequence[str]] | None = None
    """The values of a form that was sent; None for a page that is only looked at. Whoever frames
    the pages has checked that the form is one of theirs."""
    form_fields: Markup = Markup("")
    """Goes into each form that changes something: what the frame needs to know it again."""
    name_of: Callable[[Task], str] = own_name
    """Gives the name under which people know a task."""

    def link(self, *parts: str, **query: str | None) -> str:
        """Return the URL of a page: of the parts of its path, and the values in its query.

        It leads from this page to the other, so it holds wherever the dashboard is mounted.
        """
        given = {name: value for name, value in query.items() if value}
        path = "/".join(quote(part, safe="") for part in parts)
        return f"{home(self.path)}{path}{'?' if given else ''}{urlencode(given)}"

    def again(self, **changes: str | None) -> str:
        """Return the URL of this page with some values of its query changed; None for none."""
        given = {name: texts[0] for name, texts in self.query.items()} | changes
        return f"?{urlencode({name: value for name, value in given.items() if value})}"


@frozen(kw_only=True)
class Page:
    """A page, for a frame to put its head and style around."""

    title: str
    body: Markup
    """All of it, with its heading. `style.css` and `script.js` are for what is in a `buquet`."""
    status: HTTPStatus = HTTPStatus.OK
    refresh_after: int | None = None
    """In how many seconds it is to be loaded again; None for never."""


@frozen
class Redirect:
    """Sends the browser to another page."""

    to: str
