"""An app with chains that contain chords, whose tasks stop wherever the test sets a trap."""

import os
from contextlib import suppress
from pathlib import Path

from celery import chord, current_task, signals
from events import await_gate, record

from buquet.contrib.celery import Celery

app = Celery(
    "workflows", broker=os.environ["OLD_BROKER_URL"], backend=os.environ.get("RESULT_BACKEND")
)

app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_lost_wait=0.5)


def pass_trap(place):
    """If a trap is set at this place, take it, and wait for a kill or for the trap's gate."""
    for path in Path().glob(f"trap-{place}-*"):
        with suppress(FileNotFoundError):  # another task has taken it
            path.unlink()
            record("trapped", trap=path.name, id=current_task.request.id)
            await_gate(path.name)
            return


@app.task
def begin(number):
    pass_trap("first_step")
    return number * 1000


@app.task
def multiply(number, factor):
    pass_trap("part")
    return number * factor + factor


@app.task
def collect(parts):
    pass_trap("body")
    return parts


@app.task
def finish(parts, number):
    return {"number": number, "parts": parts}


@signals.after_task_publish.connect
def pass_trap_after_sending(sender, **_):
    if current_task:  # the client sends calls too
        pass_trap(f"sent_{sender.rpartition('.')[2]}")


@signals.task_postrun.connect
def pass_trap_after_result(sender, **_):
    pass_trap(f"ran_{sender.name.rpartition('.')[2]}")


def workflow(number):
    header = [multiply.s(factor) for factor in (1, 2, 3)]
    return begin.s(number) | chord(header, collect.s()) | finish.s(number)
