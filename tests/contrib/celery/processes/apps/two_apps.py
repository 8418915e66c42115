"""An unchanged app, beside a second one that sends to the broker of another service."""

import os

from celery import Celery
from unchanged import add, app  # noqa: F401 -- the client uses them

BILLING_URL = os.environ["OLD_BROKER_URL"] + "billing"
billing = Celery("billing", broker=BILLING_URL, set_as_current=False)

left_alone = Celery("billing", broker="memory://", loader="app", set_as_current=False)


def refusal_of(sender, name):
    try:
        sender.send_task(name)
    except Exception as error:  # noqa: BLE001 -- the test judges it
        return f"{type(error).__name__}: {error}"
    return None
