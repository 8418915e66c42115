"""Holds up a worker at the step that the variable HOLD_UP names, until a cold shutdown begins."""

import os
from pathlib import Path

from celery import signals
from celery.worker.request import Request
from events import await_gate, record

from buquet.contrib.celery import feed, pool, records


def hold_up(owner, name):
    method = getattr(owner, name)

    def after_the_shutdown(*arguments, **options):
        record("held up")
        await_gate("shutdown")
        return method(*arguments, **options)

    setattr(owner, name, after_the_shutdown)


@signals.worker_shutting_down.connect
def open_gate(**_):
    Path("gate-shutdown").touch()


match os.environ["HOLD_UP"]:
    case "claim":
        hold_up(records, "register")
    case "loop":
        hold_up(feed.Feed, "_pass_to_strategy")
    case "child":
        hold_up(pool, "_link")
    case "acknowledgement":
        hold_up(Request, "on_accepted")
