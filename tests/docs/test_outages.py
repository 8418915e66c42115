"""The site of "Deployment" gets through outages of a real mail server, and the commands work."""

from collections import Counter
from contextlib import closing

import pytest
import yaml

from buquet import PermanentError, RetryPolicy, Worker, connect
from tests.docs.one_machine import PAGE as DEPLOYMENT
from tests.docs.one_machine import (
    Machine,
    add_the_code_of_the_page,
    commands_that_create_the_project,
)
from tests.docs.reading import ROOT, blocks, python_under
from tests.docs.running import run_block
from tests.support.mail_server import MailServer
from tests.support.processes import await_true

PAGE = ROOT / "docs/outages.md"
PATIENCE = 90


def site_files(port):
    """Return the recipe for Django, and its settings. The backoff and the timeout are shorter."""
    [recipe] = python_under(PAGE, "Retrying until the service recovers")
    recipe = recipe.replace("tasks = Registry()", "from buquet.contrib.django import tasks")
    [deliver] = python_under(PAGE, "In Django")
    guard = f"assert django.core.mail.mailers.default.port == {port}"
    settings = f"MAILERS['default']['OPTIONS'].update(host='127.0.0.1', port={port}, timeout=10)\n"
    settings += "TASKS['default']['OPTIONS']['retry_policy'] = RetryPolicy(max_seconds=5)\n"
    return {
        "shop/tasks.py": "\n".join([recipe, deliver, guard]),
        "mysite/settings.py": settings,
    }


@pytest.mark.long
def test_the_site_gets_through_a_refusal_and_a_hang_of_its_mail_server(tmp_path):
    prepare, start, *_ = blocks(DEPLOYMENT, "sh")
    services = yaml.safe_load(blocks(DEPLOYMENT, "yaml")[0])["services"]

    with closing(MailServer()) as server, closing(Machine(tmp_path, services)) as machine:
        machine.run(commands_that_create_the_project() + prepare)
        add_the_code_of_the_page(tmp_path, site_files(server.server_address[1]))
        machine.run(start)
        with connect(path=tmp_path / "data/queue.db") as queue:

            def await_error(text):
                await_true(lambda: any(queue.list(task_type="send_mail", error=text)), PATIENCE)

            def see_that_codes_start():
                code = queue.submit("shop.tasks.greet", {"name": "Ann"}, ttl=60)
                assert queue.wait(code.id, timeout=PATIENCE).status == "completed"

            def submit_mails(count):
                return [
                    queue.submit(
                        "send_mail",
                        {"to": "ann@example.org", "subject": "Hi", "text": "Grüße"},
                        max_retries=50,  # this process does not know the function's options
                        retry_policy=RetryPolicy(initial_seconds=5, max_seconds=5),
                    )
                    for _ in range(count)
                ]

            def statuses():
                return Counter((task.name, str(task.status)) for task in queue.list())

            [worker] = queue.workers()
            mails = submit_mails(20)
            queue.submit_many([("shop.tasks.broken", {})] * 20, max_retries=0)
            await_error("ConnectionRefusedError")
            await_true(lambda: statuses()["shop.tasks.broken", "failed"] == 20, PATIENCE)
            see_that_codes_start()

            server.hangs = True
            server.listen()
            mails += submit_mails(20)
            await_true(lambda: any(queue.list("running", "send_mail")), PATIENCE)
            see_that_codes_start()
            await_error("timed out")

            server.hang_up()
            await_true(lambda: len(server.mails) == len(mails) + 1, PATIENCE)
            await_true(lambda: statuses()["send_mail", "completed"] == len(mails), PATIENCE)
            assert [each.id for each in queue.workers()] == [worker.id]

    assert sum("shop.tasks.broken has failed" in mail for mail in server.mails) == 1


@pytest.mark.long
def test_the_commands_for_an_outage_and_a_flood_do_what_the_page_says(tmp_path):
    with connect(path=tmp_path / "queue.db") as queue:
        worker = Worker(queue, check=False)

        @worker.task("send_mail")
        def fail(_input):
            raise PermanentError("no route")

        def fail_one():
            task = queue.submit("send_mail")
            worker.drain()
            return task

        replayed = fail_one()
        assert "PermanentError" in run_block(PAGE, "buquet report", tmp_path)
        assert list(queue.paused()) == ["send_mail"]
        run_block(PAGE, "buquet replay", tmp_path)
        assert (queue.get(replayed.id).status, queue.paused()) == ("pending", {})

        fail_one()
        run_block(PAGE, "buquet resubmit", tmp_path)
        assert [task.priority for task in queue.list("pending")] == [-1, -1]

        flood = queue.submit("sync")
        run_block(PAGE, "buquet cancel", tmp_path)
        assert (queue.get(flood.id).status, queue.paused()) == ("cancelled", {})
