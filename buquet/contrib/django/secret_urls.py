"""Keeps a store's password out of Django's error emails and debug pages.

Those list the `repr` of each setting, and hide only the settings whose names look secret.
"""

from django.conf import settings

from buquet.store.names import redacted


class SecretUrl(str):
    """A URL whose `repr` shows no credentials."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(redacted(str(self)))


def hide_passwords() -> None:
    """Replace the URLs in `TASKS`, and a setting `BUQUET_URL`, if they have credentials."""
    for backend in settings.TASKS.values():
        options = backend.get("OPTIONS")
        if isinstance(options, dict) and _has_credentials(options.get("url")):
            options["url"] = SecretUrl(options["url"])
    if _has_credentials(getattr(settings, "BUQUET_URL", None)):  # which the site may pass on
        settings.BUQUET_URL = SecretUrl(settings.BUQUET_URL)


def _has_credentials(url: object) -> bool:
    return isinstance(url, str) and redacted(url) != url
