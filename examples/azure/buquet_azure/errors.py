"""Translates the errors of Azure's SDK to those of buquet."""

from azure.core.exceptions import AzureError, ClientAuthenticationError

from buquet import StoreAccessDenied, StoreError, StoreNotFound, StoreRefused, StoreUnavailable

UNMET_CONDITION_CODES = ("BlobNotFound", "BlobAlreadyExists", "ConditionNotMet")
NOT_MODIFIED = 304


def status_of(error: AzureError) -> int:
    """Return the HTTP status of an error, or 0 if there was no response."""
    return getattr(error, "status_code", None) or 0


def code_of(error: AzureError) -> str:
    code = getattr(error, "error_code", None)
    return str(getattr(code, "value", code) or status_of(error) or type(error).__name__)


def is_unmet_condition(error: AzureError) -> bool:
    """Return whether the blob is missing, or not as the request has required."""
    return status_of(error) == NOT_MODIFIED or code_of(error) in UNMET_CONDITION_CODES


def to_store_error(error: AzureError, place: str) -> StoreError:
    """Translate an error. Its own text is left out, since that may hold a URL with a signature."""
    status = status_of(error)
    start = f"A request to {place} failed with {code_of(error)}."
    if isinstance(error, ClientAuthenticationError) or status in (401, 403):
        return StoreAccessDenied(f"{start} Check the credential and its rights.")
    if status == 404:
        return StoreNotFound(f"{start} Check the container's name, or create it.")
    if 400 <= status < 500 and status not in (408, 429):
        return StoreRefused(f"{start} Check the settings of the account.")
    return StoreUnavailable(f"{start} Try again later.")
