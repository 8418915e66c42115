"""Routes a request to a page or a redirect, independent of any web server."""

import logging
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus

from attrs import evolve

from buquet import errors
from buquet.client.queue import Queue
from buquet.concurrency.fan_out import current_author
from buquet.core.times import rfc3339
from buquet.dashboard import filters
from buquet.dashboard.changes import ChangeRequest
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.outbox import outbox_notices
from buquet.dashboard.overview import overview, start_page
from buquet.dashboard.page import FieldError, Page, Parameters, Redirect, Request, first_value
from buquet.dashboard.report import report
from buquet.dashboard.schedules import change_schedule, schedules
from buquet.dashboard.snapshot import REFRESH_SECONDS, SnapshotCache
from buquet.dashboard.task import task
from buquet.dashboard.tasks import filter_form, status_links, tasks
from buquet.dashboard.widgets import View, button, error_text, hidden_field, with_wrap_points
from buquet.errors import BuquetError, ConfigurationError

logger = logging.getLogger(__name__)

LOGGED_FORM_FIELDS = ("do", "id", "which", "status", "queue", "type", "only", "name")
"""The form fields that are logged. Search texts are left out, since they may be confidential."""

_READ_ONLY_BADGE = tag.span("read-only", class_="badge archived", title="You can't make changes.")

_VALID_QUEUE_NAME = re.compile(r"[A-Za-z0-9._-]*[A-Za-z0-9_-][A-Za-z0-9._-]*")


class _ReadOnly(BuquetError):
    """Raised if a viewer who may not make changes asks for one."""


_STATUS_BY_ERROR: Mapping[type[BuquetError], HTTPStatus] = {
    _ReadOnly: HTTPStatus.FORBIDDEN,
    errors.TaskNotFound: HTTPStatus.NOT_FOUND,
    errors.ScheduleNotFound: HTTPStatus.NOT_FOUND,
    errors.InvalidOptions: HTTPStatus.BAD_REQUEST,
    errors.InvalidTransition: HTTPStatus.CONFLICT,
    errors.StoreError: HTTPStatus.SERVICE_UNAVAILABLE,
}


class Pages:
    """The dashboard's pages for one or more queues.

    Args:
        queues: the queues, by the names that they have in URLs.

    Raises:
        ConfigurationError: if `queues` is empty or no mapping, or a name is not valid in a URL.
    """

    def __init__(self, queues: Mapping[str, Queue]) -> None:
        if not isinstance(queues, Mapping) or not queues:
            raise ConfigurationError(
                "A dashboard shows a queue, as connect() returns it, or a dict of queues by name, "
                f"not {queues!r}."
            )
        for name in queues:
            if not _VALID_QUEUE_NAME.fullmatch(name):
                raise ConfigurationError(
                    f"Invalid dashboard queue name {name!r}. Use only letters, digits, dots, "
                    "dashes and underscores."
                )
        self._queues = {name: (queue, SnapshotCache(queue)) for name, queue in queues.items()}

    def respond(self, request: Request) -> Page | Redirect:
        """Return the requested page, or a redirect."""
        views = {name: View(request, name, *each) for name, each in self._queues.items()}
        name, *rest = request.path.strip("/").split("/")
        if name in views:
            return self._queue_page(views[name], rest)
        if name or rest:
            return _with_heading(_NOT_FOUND, request)
        if len(views) == 1:
            return Redirect(request.link(*views))
        return _with_heading(start_page(views.values()), request)

    def _queue_page(self, view: View, parts: Sequence[str]) -> Page | Redirect:
        form = view.request.form
        try:
            answer = _route(view, parts) if form is None else _handle_form(view, parts, form)
        except BuquetError as error:
            answer = _refusal(view, parts, error)
        if isinstance(answer, Redirect):
            return answer
        if text := view.request.errors.get(""):  # the host has refused a form
            answer = evolve(_with_error(answer, text), refresh_after=None)
        if not parts:  # also in place of the overview, since rows pile up while the store is down
            answer = evolve(answer, body=markup(outbox_notices(view), answer.body))
        whole = _with_heading(answer, view.request, self._navigation(view, parts))
        return evolve(whole, title=f"{answer.title} · {view.name}")

    def _navigation(self, view: View, parts: Sequence[str]) -> Markup:
        here = parts[0] if parts else ""
        pages = {"": "Overview", "tasks": "Tasks", "report": "Report", "schedules": "Schedules"}
        links = (
            tag.a(
                label,
                href=view.link(path) if path else view.link(),
                aria_current="page" if path == here else None,
            )
            for path, label in pages.items()
        )
        return tag.nav(
            tag.a("Skip to content", href="#page", class_="skip"),
            tag.a("Queues", href=view.request.link()) if len(self._queues) > 1 else None,
            tag.strong(view.name),
            links,
            None if view.request.viewer.may_change else _READ_ONLY_BADGE,
            aria_label="Dashboard",
        )


def _with_heading(page: Page, request: Request, navigation: Markup | None = None) -> Page:
    """Add the navigation, the heading and the refresh links to a page."""
    heading = tag.header(
        tag.h1(with_wrap_points(page.title), id="page"), _refresh_rate_links(page, request)
    )
    return evolve(page, body=markup(navigation, heading, page.body))


def _refresh_rate_links(page: Page, request: Request) -> Markup | None:
    if page.refresh_after is None:
        return None
    rates = {"": f"{page.refresh_after} s", "60": "1 min", "off": "off"}
    given = first_value(request.query, "refresh")
    chosen = given if given in rates else ""
    return tag.p(
        "Update: ",
        (
            tag.a(
                label,
                href=request.again(refresh=rate),
                aria_label=f"Update: {label}",
                aria_current="true" if rate == chosen else None,
            )
            for rate, label in rates.items()
        ),
        class_="note rates",
        data_refresh=None if chosen == "off" else chosen or page.refresh_after,
    )


def _route(view: View, parts: Sequence[str]) -> Page | Redirect:
    match parts:
        case []:
            return overview(view)
        case ["tasks"]:
            return tasks(view)
        case ["tasks", task_id]:
            return task(view, task_id)
        case ["report"]:
            return report(view)
        case ["schedules"]:
            return schedules(view)
        case ["change"]:
            _require_permission(view)
            return ChangeRequest(view, view.request.query).confirmation()
    return _NOT_FOUND


def _require_permission(view: View) -> None:
    if not view.request.viewer.may_change:
        raise _ReadOnly("You have read-only access.")


def _refusal(view: View, parts: Sequence[str], error: BuquetError) -> Page:
    """Return the page that the user came from, with the error."""
    known = (status for kind, status in _STATUS_BY_ERROR.items() if isinstance(error, kind))
    status = next(known, HTTPStatus.INTERNAL_SERVER_ERROR)
    form = view.request.form
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:  # no other page would load either
        page = error_page(str(error), status)
        if form is None:
            is_passing = isinstance(error, errors.StoreError)
            return evolve(page, refresh_after=REFRESH_SECONDS if is_passing else None)
        fields = [hidden_field(name, value) for name in form for value in form[name]]
        return evolve(page, body=markup(page.body, view.form(fields, button("Try again"))))
    page = _page_of_form(view.refusing(error), parts) or _page_with_filters(view, parts, error)
    # An update would remove the message, and whatever the user has typed.
    return evolve(page, status=status, refresh_after=None)


def _page_of_form(view: View, parts: Sequence[str]) -> Page | None:
    """Return the page of the form that was sent, unless there is none or it fails too."""
    with suppress(BuquetError):
        if view.request.form is not None and isinstance(page := _route(view, parts), Page):
            return _with_error(page, view.request.errors.get("", ""))
    return None


def _page_with_filters(view: View, parts: Sequence[str], error: BuquetError) -> Page:
    """Return the list that a change began on, or else the filters for the user to correct."""
    request = view.request
    chosen = filters.from_parameters(request.query)
    if parts == ["change"]:
        query = {name: [value] for name, value in chosen.items()}
        view = evolve(view, request=evolve(request, path=f"/{view.name}/tasks", query=query))
        with suppress(BuquetError):
            if isinstance(page := tasks(view), Page):
                return _with_error(page, error_text(error))
    typed_id = parts[1] if len(parts) > 1 else first_value(request.query, "task").strip()
    if typed_id:
        chosen["task"] = typed_id
        error = FieldError("task", error_text(error))
    view = view.refusing(error)
    name = "report" if parts == ["report"] else "tasks"
    body = markup(
        None if typed_id else status_links(view, chosen), filter_form(view, chosen, (), name)
    )
    return _with_error(Page(title=name.capitalize(), body=body), view.request.errors.get("", ""))


def _with_error(page: Page, text: str) -> Page:
    message = tag.p(text, class_="warning", role="alert") if text else None
    return evolve(page, body=markup(message, page.body))


def _handle_form(view: View, parts: Sequence[str], form: Parameters) -> Page | Redirect:
    _require_permission(view)
    fields = {name: form[name] for name in LOGGED_FORM_FIELDS if name in form}
    logger.info("%r sent the form %r of %s: %r", view.request.viewer.name, parts, view.name, fields)
    author = current_author.set(view.request.viewer.name)
    try:
        match parts:
            case ["change"] | ["tasks", _]:
                return ChangeRequest(view, form).apply()
            case []:
                return _handle_pause_form(view, form)
            case ["schedules"]:
                return change_schedule(view, form)
    finally:
        current_author.reset(author)
        view.snapshots.invalidate()
    return _NOT_FOUND


def _handle_pause_form(view: View, form: Parameters) -> Redirect:
    task_type = form.get("type", [None])[0]
    do = first_value(form, "do")
    if do == "pause":
        view.queue.pause(task_type, queue_name=form.get("queue"), by=view.request.viewer.name)
    elif do == "resume":
        view.queue.resume(task_type, queue_name=form.get("queue"))
    else:
        raise errors.InvalidOptions(f"Task types can be paused or resumed, not {do!r}.")
    return Redirect(view.link(after=rfc3339(view.queue.now())))


def error_page(text: str, status: HTTPStatus) -> Page:
    """Return an error page."""
    return Page(title=status.phrase, body=tag.p(text, class_="warning"), status=status)


_NOT_FOUND = error_page("Page not found.", HTTPStatus.NOT_FOUND)
