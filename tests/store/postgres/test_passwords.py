"""Sentry collects the local variables of every frame, and must find no password among them."""

import json
import os
import secrets
import sys

import pytest
from flask import Flask

from buquet import BuquetError, ConfigurationError, Queue, connect
from buquet.contrib.flask import Buquet
from buquet.contrib.postgres import PostgresStore
from buquet.store import open_store

PASSWORD = secrets.token_hex(4)  # Sentry also sends lines of source code


def url():
    """Return the URL, so that it is in none of this file's own frames."""
    return os.environ["BUQUET_URL"]


def django_queue():
    from buquet.contrib.django.config import QueueConfig

    return QueueConfig("default", {"OPTIONS": {"url": url()}}).queue


def flask_queue(*, is_set_late=False):
    app = Flask(__name__)
    app.config["BUQUET_URL"] = "memory:" if is_set_late else url()
    extension = Buquet(app)
    app.config["BUQUET_URL"] = url()
    with app.app_context():
        return extension.queue


ENTRIES = {
    "connect": lambda: connect(url()),
    "environment": connect,
    "open_store": lambda: Queue(open_store(url())),
    "PostgresStore": lambda: Queue(PostgresStore(url())),
    "Queue": lambda: Queue(url()),
    "Django": django_queue,
    "Flask": flask_queue,
    "Flask_late": lambda: flask_queue(is_set_late=True),
}


def sentry_event(error):
    import sentry_sdk
    from sentry_sdk.transport import Transport
    from sentry_sdk.utils import event_from_exception

    events = []

    class InMemory(Transport):
        def capture_envelope(self, envelope):
            events.append(envelope.get_event())

    client = sentry_sdk.Client(
        dsn="http://key@127.0.0.1/1", transport=InMemory, default_integrations=False
    )
    client.capture_event(*event_from_exception(error, client.options))
    client.close()
    return json.dumps(events)


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize("mistake", ["scheme", "parameter", "extra", "password"])
def test_sentry_gets_no_refused_password(postgres, monkeypatch, entry, mistake):
    monkeypatch.setenv("BUQUET_URL", postgres.url(login=f"{entry}_{mistake}:{PASSWORD}"))
    if mistake == "scheme":
        monkeypatch.setenv("BUQUET_URL", f"x{url()}")
    if mistake == "parameter":
        monkeypatch.setenv("BUQUET_URL", f"{url()}?tabel=mail")
    if mistake == "extra":
        monkeypatch.setitem(sys.modules, "buquet.contrib.postgres", None)

    with pytest.raises(BuquetError) as caught:
        ENTRIES[entry]().submit("mail")

    event = sentry_event(caught.value)
    assert f'"mistake": "{mistake!r}"' in event
    assert PASSWORD not in event


def test_an_exception_that_the_caller_is_handling_keeps_its_local_variables():
    def fail(order):
        raise KeyError(order)

    try:
        fail(7)
    except KeyError:
        with pytest.raises(ConfigurationError) as caught:
            connect("typo:")

    assert caught.value.__context__.__traceback__.tb_next.tb_frame.f_locals == {"order": 7}
