"""An app that knows nothing of buquet. The variable SETTINGS may hold more settings, as JSON."""

import json
import os
import threading
import time

from celery import Celery, Task, bootsteps, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from celery.worker.request import Request
from events import await_gate, record

app = Celery(
    "unchanged", broker=os.environ["OLD_BROKER_URL"], backend=os.environ.get("RESULT_BACKEND")
)
app.conf.worker_lost_wait = 0.5
app.conf.task_routes = {"unchanged.render": {"queue": "gpu"}}
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))

AN_HOUR = 3600
set_up_by_signal = []


def record_signal(signal, **_):
    record("signal", name=signal.name)
    set_up_by_signal.append(signal.name)


for worker_signal in (
    signals.celeryd_init,
    signals.worker_init,
    signals.celeryd_after_setup,
    signals.worker_process_init,
    signals.worker_ready,
    signals.worker_shutting_down,
    signals.worker_shutdown,
):
    worker_signal.connect(record_signal)


@signals.task_revoked.connect
def record_revocation(request, terminated, expired, **_):
    record("revoked", id=request.id, terminated=terminated, expired=expired)


@signals.task_received.connect
def record_receipt(request, **_):
    record("received", id=request.id)


class LivenessProbe(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Timer",)

    def start(self, worker):
        worker.timer.call_repeatedly(0.5, record, ("probe",))


app.steps["worker"].add(LivenessProbe)


class RecordingRequest(Request):
    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        record("request timed out", id=self.id, soft=soft)


class Hooked(Task):
    Request = RecordingRequest

    def on_success(self, _value, task_id, *_):
        record("in hook", id=task_id)
        await_gate(task_id)

    def on_failure(self, _error, task_id, *_):
        self.on_success(None, task_id)


@app.task
def add(left, right):
    return left + right


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def divide(left, right):
    return left / right


@app.task
def render():
    return "rendered"


@app.task(base=Hooked)
def divide_with_hooks(left, right):
    return left / right


@app.task(bind=True)
def whereabouts(self):
    return {
        "pid": os.getpid(),
        "node": self.request.hostname,
        "is_main_thread": threading.current_thread() is threading.main_thread(),
        "signals": set_up_by_signal,
    }


def _hold(task, gate):
    record("started", id=task.request.id)
    task.update_state(state="WAITING", meta={"gate": gate})
    await_gate(gate)
    return gate


hold = app.task(_hold, name="hold", bind=True)
hold_late = app.task(_hold, name="hold_late", bind=True, acks_late=True, reject_on_worker_lost=True)


@app.task(bind=True, Request=RecordingRequest)
def sleep(self):
    record("started", id=self.request.id)
    try:
        time.sleep(AN_HOUR)
    except SoftTimeLimitExceeded:
        return "cleaned up"


def _reject_once(task):
    record("started", id=task.request.id)
    if not task.request.delivery_info["redelivered"]:
        raise Reject("not now", requeue=True)
    return "again"


reject = app.task(_reject_once, name="reject", bind=True)
reject_late = app.task(_reject_once, name="reject_late", bind=True, acks_late=True)


@app.task(bind=True)
def retry_twice(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    return self.request.retries


@app.task
def wait_for_another():
    return add.delay(1, 2).get()


@app.task(rate_limit="1/h")
def rarely():
    record("rare call")


@app.task
def record_error(request, error, traceback):
    record("errback", id=request.id, error=type(error).__name__)
