"""Matches a call's stamps against those that `revoke_by_stamped_headers` was given."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from celery.utils.functional import maybe_list
from kombu.exceptions import KombuError
from kombu.serialization import loads, prepare_accept_content
lazy from celery.worker import state

from buquet.contrib.celery.courier import courier_of
from buquet.errors import StoreError

COMMAND = "revoke_by_stamped_headers"


def by_header(given: Mapping[str, Any] | list[str]) -> dict[str, Any]:
    """Return the stamps of a command. The command line gives a list of `header=value`."""
    return dict(each.split("=")[:2] for each in given) if isinstance(given, list) else dict(given)


def has_any(request: Mapping[str, Any], revoked: Mapping[str, Any]) -> bool:
    """Return whether a call has one of these stamps. A header has one value, or a list."""
    stamps = request.get("stamps") or {}
    return any(
        value in (maybe_list(revoked.get(header)) or ())
        for header, values in stamps.items()
        for value in maybe_list(values) or ()
    )


def is_revoked(app: Any, request: Mapping[str, Any]) -> bool:
    """Return whether a worker must refuse a call. For a call with stamps, this reads the board.

    A call can arrive seconds before the worker's next look at the commands.
    """
    return bool(request.get("stamps")) and (
        has_any(request, state.revoked_stamps)
        or any(has_any(request, each) for each in _revoked_on_board(app))
    )


def _revoked_on_board(app: Any) -> Iterator[dict[str, Any]]:
    board = courier_of(app).board
    accept = prepare_accept_content(app.conf.accept_content)
    with suppress(StoreError):  # an outage must not fail a call
        for command in board.read().commands:
            sent = command.message
            with suppress(KombuError):  # the worker refuses this command too
                body = loads(sent.body, sent.content_type, sent.content_encoding, accept)
                if body["method"] == COMMAND and command.until > board.now():
                    yield by_header(body["arguments"]["headers"])
