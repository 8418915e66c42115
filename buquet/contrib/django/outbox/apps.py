"""The Django app that owns the outbox table."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    """The outbox as an app of a Django site."""

    name = "buquet.contrib.django.outbox"
    label = "buquet_outbox"
