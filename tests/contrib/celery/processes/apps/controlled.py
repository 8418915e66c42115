"""The app `unchanged`, with remote commands of its own. Run this module to monitor it."""

import os
import sys

from celery import signals
from celery.worker.control import Panel, control_command, inspect_command
from events import await_gate, record
from kombu.exceptions import OperationalError
from unchanged import add, app, hold, render, retry_twice, sleep  # noqa: F401 -- for the client

app.conf.worker_pool_restarts = True
app.conf.task_send_sent_event = True
app.conf.caches = {"default": {"location": "redis://shop:hunter2@cache/0"}}


@inspect_command()
def stock(state, item):
    return {"item": item, "node": state.hostname}


@control_command()
def hang(_state, gate):
    record("hanging")
    await_gate(gate)


@app.task
def divide(left, right):
    return left / right


@app.task(bind=True)
def tick(self):
    record("tick", id=self.request.id)


@app.task(bind=True)
def doze(self):
    return sleep.run()


def can_connect():
    try:
        with app.connection() as connection:
            connection.ensure_connection(max_retries=0)
    except OperationalError:
        return False
    return True


def commands_of_type(kind):
    return sorted(name for name, meta in Panel.meta.items() if meta.type == kind)


@signals.worker_ready.connect
def record_requests_of_event_loop(**_):
    if not hasattr(app, "queue"):
        return
    worker_pid = os.getpid()

    def note(frame, event, _argument):
        is_request = frame.f_code.co_name.startswith(("get", "put", "list", "commit", "delete"))
        if event == "call" and is_request and os.getpid() == worker_pid:
            module = frame.f_globals.get("__name__", "")
            if module.startswith("buquet.store."):
                record("request in event loop", method=f"{module}.{frame.f_code.co_name}")

    sys.setprofile(note)  # only for this thread


def monitor():
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, {"*": lambda event: record("seen", **event)})
        receiver.run()  # unlike `capture`, it connects again after an outage


if __name__ == "__main__":
    monitor()
