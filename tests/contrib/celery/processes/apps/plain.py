"""An app without a framework. The variable SETTINGS may hold more settings, as JSON."""

import ctypes
import json
import os
import threading
import time
from importlib import import_module

from celery import beat, signals
from celery.exceptions import SoftTimeLimitExceeded
from events import await_gate, record

from buquet.contrib.celery import Celery

app = Celery("plain", broker=os.environ["OLD_BROKER_URL"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))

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
    signals.worker_shutting_down,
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


def _hold(task, gate):
    record("started", id=task.request.id, thread=threading.get_ident())
    await_gate(gate)
    return {"retries": task.request.retries}


hold = app.task(_hold, name="hold", bind=True)
hold_late = app.task(_hold, name="hold_late", bind=True, acks_late=True)


@app.task(bind=True, buquet=json.loads(os.environ.get("SLEEP_OPTIONS", "{}")))
def sleep(self):
    record("started", id=self.request.id)
    try:
        time.sleep(AN_HOUR)
    except SoftTimeLimitExceeded:
        record("interrupted", id=self.request.id)
        time.sleep(AN_HOUR)


@app.task(bind=True)
def hold_gil(self, seconds):
    record("started", id=self.request.id)
    ctypes.PyDLL(None).sleep(seconds)


@signals.task_revoked.connect
def import_on_request(request, **_):
    if request.task == "plain.use_slow_module":
        import_module("slow_to_import")


@app.task
def use_slow_module():
    return import_module("slow_to_import").ANSWER


@app.task
def make_link():
    return "https://shop.example/reset/" + "s3cr3t"


@app.task
def record_error(request, error, traceback):
    record("errback", id=request.id, error=type(error).__name__)


@app.task
def tick():
    record("tick")


@app.task
def record_worker(request, error, traceback):
    record("errback", id=request.id, worker=request.hostname)
