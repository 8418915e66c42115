"""Matches a call's stamps against those that `revoke_by_stamped_headers` was given."""

from collections.abc import Mapping
from typing import Any

from celery.utils.functional import maybe_list


def has_any(request: Mapping[str, Any], revoked: Mapping[str, Any]) -> bool:
    """Return whether a call has one of these stamps. A header has one value, or a list."""
    stamps = request.get("stamps") or {}
    return any(
        value in (maybe_list(revoked.get(header)) or ())
        for header, values in stamps.items()
        for value in maybe_list(values) or ()
    )
