"""An app whose tasks fail in different ways, with Sentry on."""

import logging.config
import os

import sentry_sdk
from events import await_gate, record
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from buquet.contrib.celery import Celery


class FileTransport(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            # Breadcrumbs and local variables could name other tasks.
            about = {name: event.get(name) for name in ("extra", "logentry", "transaction")}
            record("sentry", about=repr(about))


# As in the manual. Without it, sentry-sdk 3 ignores logged errors, such as a timeout.
logged_errors = LoggingIntegration(event_level=logging.ERROR)
sentry_sdk.init(
    dsn=os.environ["LOOPBACK_DSN"], transport=FileTransport, integrations=[logged_errors]
)

app = Celery("reporting", broker=os.environ["OLD_BROKER_URL"])

if os.environ.get("DISABLES_LOGGERS"):
    logging.config.dictConfig(
        {
            "version": 1,
            "disable_existing_loggers": True,
            "formatters": {"json": {"()": "buquet.process.logs.JsonFormatter"}},
            "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "json"}},
            "root": {"handlers": ["stderr"], "level": "INFO"},
        }
    )
    assert logging.getLogger("celery.app.trace").disabled


def declare(name, function, **options):
    app.task(function, name=f"reporting.{name}", bind=True, **options)


def fail(task):
    raise LookupError("no such customer")


def succeed_at_third_try(task):
    if task.request.retries < 2:
        raise task.retry(countdown=0, exc=LookupError("not yet"))
    return task.request.retries


def hang(task):
    await_gate("never opened")


declare("expected", fail, throws=(LookupError,))
declare("unexpected", fail)
declare("exhausted", fail, autoretry_for=(LookupError,), max_retries=2, default_retry_delay=0)
declare("recovers", succeed_at_third_try)
declare("overdue", hang, time_limit=1)
