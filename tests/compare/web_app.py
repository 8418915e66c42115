"""An app that submits its tasks from SQLAlchemy's transactions."""

import random
from concurrent.futures import Future
from contextlib import suppress
from importlib.util import find_spec
from unittest import mock
from uuid import UUID

from sqlalchemy import MetaData, create_engine, event
from sqlalchemy.orm import Session

from buquet.concurrency.threads import call_for
from buquet.contrib import sqlalchemy
from buquet.testing import Crash


class WebApp:
    """It uses an outbox if the plan asks for one, unless its release has none."""

    def __init__(self, queue, plan, stack, network_seed):
        self._queue = queue
        self._engine = create_engine("sqlite://")
        stack.callback(self._engine.dispose)
        self._options = {}
        # Ids select shards, so a seed could not be repeated with random ids.
        # They vary with the network's seed, or a lucky draw would survive every repeat.
        chance = random.Random(f"keys {plan.seed} {network_seed}")
        is_last_release = find_spec("buquet.client.capture") is not None
        if is_last_release:
            target, draw = "buquet.client.capture.uuid4", lambda: UUID(int=chance.getrandbits(128))
        else:
            target, draw = "buquet.client.submit.promised.secrets.randbits", chance.getrandbits
        stack.enter_context(mock.patch(target, side_effect=draw))
        if plan.submits == "outbox" and hasattr(sqlalchemy, "Outbox"):
            self._options["outbox"] = outbox = sqlalchemy.Outbox(MetaData())
            outbox.table.create(self._engine)
            # The traffic comes from outside the simulated processes, so it can't start threads.
            module = "outbox.threads" if is_last_release else "client.transactions.patience"
            stack.enter_context(mock.patch(f"buquet.{module}.call_in_thread", _call_now))

    def submit(self, call, *, dies):
        """Commit a call, and return its task's id. With `dies`, crash just after the commit."""
        with suppress(Crash), Session(self._engine) as session:
            if dies:
                event.listen(session, "after_commit", _die)
            task_id = sqlalchemy.submit_on_commit(
                call, session=session, queue=self._queue, **self._options
            )
            session.commit()
        return task_id

    def forward(self):
        if outbox := self._options.get("outbox"):
            outbox.forward(self._engine, self._queue)


def _die(session):
    del session._buquet  # the calls that only this process knows
    raise Crash


def _call_now(function, *arguments, **_):
    future = Future()
    call_for(future, function, *arguments)
    return future
