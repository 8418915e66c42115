"""Tenants in real worker processes on SQLite."""

import os
import signal
import time
from random import Random

import pytest

from buquet import Worker, connect
from tests.integration.tenant_app import declare
from tests.support.processes import await_true, end, worker_process

APP = """
from buquet import Worker, connect
from tests.integration.tenant_app import declare

worker = Worker(connect(), declare({fair!r}))
"""


@pytest.mark.heavy
@pytest.mark.parametrize("fair", ["tenant", None])
def test_slow_imports_starve_no_mails(tmp_path, fair):
    (tmp_path / "shop.py").write_text(APP.format(fair=fair))
    url = f"sqlite:///{tmp_path / 'queue.db'}"
    environment = dict(os.environ, BUQUET_URL=url, PYTHONPATH=str(tmp_path))
    arguments = ("shop:worker", "--processes=2", "--threads=8", "--grace=100ms")
    chance = Random(1)
    with connect(url) as queue, worker_process(environment, *arguments) as workers:
        Worker(queue, declare(fair))  # so that the queue can tell the tenants
        for customer in [*range(8)] * 30:
            queue.submit("import", {"tenant": customer, "seconds": chance.uniform(10, 30)})
        await_true(lambda: len(list(queue.list("running"))) == 16, within=60)
        mail_ids = []
        for _ in range(80):  # they need one of the sixteen threads
            mail_ids.append(queue.submit("mail", {"tenant": "shop", "seconds": 0.5}).id)
            time.sleep(0.5)
        mails = queue.wait(mail_ids, timeout=60)
        workers.send_signal(signal.SIGTERM)
        end(workers)

    waits = sorted((mail.started_at - mail.created_at).total_seconds() for mail in mails)
    assert waits[len(waits) * 95 // 100] < 40
