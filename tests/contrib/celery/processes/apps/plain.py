"""An app without a framework. The variable SETTINGS may hold more settings, as JSON."""

import json
import os
import threading
import time

from celery import beat, signals
from celery.exceptions import SoftTimeLimitExceeded
from events import await_gate, record

from buquet.contrib.celery import Celery

app = Celery("plain", broker=os.environ["OLD_BROKER_URL"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))

ISOLATED = {"isolate": True}
AN_HOUR = 3600


class OwnScheduler(beat.Scheduler):
    def apply_entry(self, entry, producer=None):
        record("entry applied", name=entry.name)
        super().apply_entry(entry, producer)


def record_signal(signal, **_):
    record("signal", name=signal.name)


for worker_signal in (
    signals.celeryd_init,
    signals.worker_init,
    signals.celeryd_after_setup,
    signals.worker_process_init,
    signals.worker_ready,
    signals.worker_process_shutdown,
    signals.worker_shutdown,
):
    worker_signal.connect(record_signal)


@signals.task_revoked.connect
def record_revocation(request, **_):
    record("revoked", id=request.id)


@app.task
def add(left, right):
    return left + right


@app.task
def divide(left, right):
    return left / right


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def whereabouts(self):
    return {"pid": os.getpid(), "queue": self.request.delivery_info["routing_key"]}


@app.task(bind=True, buquet=ISOLATED)
def isolated_whereabouts(self):
    return {"pid": os.getpid(), "queue": self.request.delivery_info["routing_key"]}


def _hold(task, gate):
    record("started", id=task.request.id, thread=threading.get_ident())
    await_gate(gate)
    return {"retries": task.request.retries}


hold = app.task(_hold, name="hold", bind=True)
# Celery would add a shared task to every app in the process.
hold_once = app.task(_hold, name="hold_once", bind=True, shared=False, buquet={"max_retries": 0})


@app.task(bind=True, buquet=ISOLATED)
def sleep_in_child(self):
    record("started", id=self.request.id)
    time.sleep(AN_HOUR)


@app.task(soft_time_limit=2)
def poll_until_soft_limit():
    try:
        await_gate("never opened")
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(soft_time_limit=2, buquet=ISOLATED)
def sleep_until_soft_limit():
    try:
        time.sleep(AN_HOUR)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task
def record_error(request, error, traceback):
    record("errback", id=request.id, error=type(error).__name__)


@app.task
def tick():
    record("tick")
