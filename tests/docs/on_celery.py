"""Runs the Celery side of the migration guide, and prints runs and outcomes as JSON.

It has a process of its own, since a Celery worker takes over logging and other global state.
"""

import json
import os
import time
from collections import defaultdict

from celery import Celery, signals
from celery.contrib.testing.worker import start_worker

app = Celery(broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.01}
app.conf.worker_prefetch_multiplier = 0
events = defaultdict(list)


def work(case, error=None):
    events[case].append("run")
    if error:
        raise {"OSError": OSError, "KeyError": KeyError, "TimeoutError": TimeoutError}[error]


plain = app.task(name="plain")(work)
mail = app.task(name="mail", queue="mail")(work)
video = app.task(name="video", queue="video")(work)
auto = app.task(
    name="auto",
    autoretry_for=(OSError,),
    dont_autoretry_for=(TimeoutError,),
    max_retries=2,
    default_retry_delay=0.01,
)(work)


@app.task(name="manual", bind=True)
def manual(self, case, error):
    try:
        work(case, error)
    except OSError as cause:
        raise self.retry(exc=cause, countdown=0.01) from cause


@app.task(name="parent")
def parent(case, error):
    plain.delay(case, error)
    events[case].append("parent ends")


signals.task_failure.connect(lambda args, **_: events[args[0]].append("failed"), weak=False)
for signal, event in {signals.task_retry: "retry", signals.task_revoked: "expired"}.items():
    signal.connect(lambda request, e=event, **_: events[request.args[0]].append(e), weak=False)


def main(cases):
    results, outcomes = {}, {}
    for case, (is_eager, name, error, options) in cases.items():
        app.conf.task_always_eager = app.conf.task_eager_propagates = is_eager
        try:
            results[case] = app.tasks[name].apply_async((case, error), **options)
        except Exception as raised:  # noqa: BLE001 -- it is the outcome
            outcomes[case] = f"raises {type(raised).__name__}"
    app.conf.task_always_eager = app.conf.task_eager_propagates = False
    with start_worker(app, perform_ping_check=False, queues=["celery", "mail"]):
        while sum(not each.ready() for each in results.values()) > 1:  # nobody serves "video"
            time.sleep(0.02)
    outcomes |= {case: each.state for case, each in results.items()}
    os.write(1, json.dumps({case: [*events[case], outcomes[case]] for case in cases}).encode())


if __name__ == "__main__":
    main(json.loads(input()))
