"""The project `untouched` with django-structlog, set up as its documentation says."""

import structlog
from django_structlog.celery.receivers import CeleryReceiver
from django_structlog.celery.steps import DjangoStructLogInitStep
from untouched import app

structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())
app.steps["worker"].add(DjangoStructLogInitStep)
receiver = CeleryReceiver()
receiver.connect_signals()


@app.task
def logging_context():
    return structlog.contextvars.get_contextvars()


def call_in_request(request_id):
    with structlog.contextvars.bound_contextvars(request_id=request_id):
        return logging_context.delay().id
