"""An unchanged app that shows what its calls carry."""

import os
from fractions import Fraction

from celery import Celery
from events import record

app = Celery(
    "sending", broker=os.environ["OLD_BROKER_URL"], backend=os.environ.get("RESULT_BACKEND")
)
app.conf.update(
    accept_content=["json", "pickle"],
    result_serializer="pickle",
    task_default_queue="{shop}/default",
    worker_prefetch_multiplier=1,
)


@app.task(bind=True)
def look(self, *_):
    request = self.request
    fields = ("argsrepr", "correlation_id", "reply_to", "eta")
    return {name: request.get(name) for name in fields} | {
        "timelimit": list(request.timelimit),
        "queue": request.delivery_info["routing_key"],
        "region": request.properties.get("region"),
    }


@app.task(serializer="pickle")
def add_third(number):
    return number + Fraction(1, 3)


@app.task(serializer="pickle")
def total(numbers):
    return sum(numbers)


@app.task
def note(priority):
    record("noted", priority=priority)
