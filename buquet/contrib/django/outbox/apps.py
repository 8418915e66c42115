"""An empty app, for projects that still list the outbox in INSTALLED_APPS."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    """Keeps the label by which such a project's routers know the outbox."""

    name = "buquet.contrib.django.outbox"
    label = "buquet_outbox"
