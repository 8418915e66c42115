"""Named queues on the command line, and options that take lists."""

import json

import pytest
from attrs import evolve

from buquet import Registry
from buquet.cli.commands.live import _screen_lines
from buquet.cli.session import Session, Site
from tests.cli.terminal import on_terminal, without_colours
from tests.support.helpers import wait_until
from tests.support.workers import claim_task, write_heartbeat

SEND, RESIZE = "bookwyrm.emailing.send_email", "bookwyrm.preview_images.generate_preview_image_task"
QUEUES = {SEND: "mail", RESIZE: "video"}

APP = """
from buquet import Worker, connect
worker = Worker(connect())
for name in "abc":
    worker.task(name, queue_name=name)(lambda input: None)
"""


@pytest.fixture
def running(queue):
    """A live worker that runs a task of `video`, while one of `mail` waits."""
    queue.submit(SEND)
    task = queue.submit(RESIZE)
    claim_task(queue, task.id)
    own = {"running": (task.id,), "names": {task.id: RESIZE}}
    write_heartbeat(queue, queue_by_type=QUEUES, task_types=tuple(QUEUES), **own)
    return task


def test_stats_and_top_group_by_queue_and_keep_functions_whole(environment, queue, running):
    lines = without_colours(on_terminal(environment, "stats")).splitlines()
    mail, video = (
        [line.plain for line in _screen_lines(queue, 80, (it,))] for it in ("mail", "video")
    )

    rows = [line.split()[:3] for line in lines[2:5]]
    assert [rows[0], rows[1][:2], rows[2]] == [
        ["queue", "mail", "1"],
        [SEND, "1"],
        ["queue", "video", "1"],
    ]
    assert video[-1].endswith("..generate_preview_image_task")
    assert "generate" not in "".join(mail)
    assert max(map(len, [*lines, *video])) <= 80


def test_queue_name_is_not_treated_as_a_task_type(cli, queue, running):
    refused = cli("pause", "mail")
    assert (refused.exit_code, queue.paused()) == (2, {})
    assert "buquet pause --queue-name mail" in refused.stderr

    assert "warning" not in cli("pause", "--queue-name", "mail").stderr
    for name in ("mail", SEND):
        assert "buquet resume --queue-name mail" in cli("resume", name).stderr
    assert "Paused: queue mail" in cli("status", next(queue.list("pending")).id).stderr


@pytest.mark.parametrize("name", ["post", "", ","])
def test_a_bulk_command_refuses_a_queue_that_it_does_not_know(cli, queue, running, name):
    result = cli("cancel", "--status", "pending", "--queue-name", name)

    assert result.exit_code == 2
    assert len(list(queue.list("pending"))) == 1


def test_a_bulk_command_changes_one_queue_and_names_the_types_left_out(cli, queue, running):
    queue.submit("stray")

    result = cli("cancel", "--queue-name", "mail", "--quiet")

    assert [task.task_type for task in queue.list("cancelled")] == [SEND]
    assert "Can't tell the queue of stray" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "setting"),
    [
        ("--queue-name a --queue-name b", ""),
        ("--types a, --types b", ""),
        ("", 'queue_name = ["a", "b"]'),
        ("", 'types = "a, b"'),
    ],
)
def test_a_worker_serves_all_names_of_a_list(command, queue, tmp_path, arguments, setting):
    (tmp_path / "jobs.py").write_text(APP)
    (tmp_path / "buquet.toml").write_text(f"[worker]\n{setting}")
    queue.submit_many([(name, None) for name in "abc"])

    assert (
        command("worker", "jobs:worker", "--burst", "--no-check", *arguments.split()).exit_code == 0
    )

    assert [task.task_type for task in queue.list("pending")] == ["c"]


def test_fields_can_be_repeated(cli, queue):
    queue.submit("a")

    result = cli("list", "--json", "--fields", "status,name", "--fields", "attempt")

    assert json.loads(result.stdout) == [{"status": "pending", "name": "a", "attempt": 0}]


def test_without_a_live_worker_the_application_knows_what_is_paused(command, queue, tmp_path):
    (tmp_path / "jobs.py").write_text(APP.replace("queue_name=name", "queue_name=name * 2"))
    (tmp_path / "buquet.toml").write_text('app = "jobs:worker"')
    task = queue.submit("a")

    assert command("pause", "aa").exit_code == 2
    assert "spelling" not in command("pause", "--queue-name", "aa").stderr
    assert "`buquet resume --queue-name aa`" in command("status", task.id).stderr
    task = queue.submit("a", ttl=0.05)
    wait_until(lambda: queue.now() > task.expires_at)
    command("sweep", "jobs:worker")
    assert queue.get(task.id).expiry_reason == "paused"


def test_a_command_that_opens_its_own_queue_knows_the_functions_and_defaults_of_its_site(queue):
    tasks = Registry()
    tasks.task("a")(lambda: None)
    tasks.bind(queue)
    queue.intake.on_site = lambda handler: evolve(handler, options={"queue_name": "video"})

    with Session(site=Site(queue, "")).queue(is_new=True, give_up_after=1) as own:
        assert own is not queue
        assert own.inspector.queue_by_type() == {"a": "video"}


def test_commands_show_the_declared_type_and_the_queue_that_a_call_chose(cli, queue):
    tasks = Registry(other_queues=["bulk"])
    tasks.bind(queue)
    send = tasks.task("send")(lambda: None)
    send.submit()
    task = send.using(queue_name="bulk").submit()

    [row] = cli("list", "--type", "send", "--queue-name", "bulk").stdout.splitlines()
    assert row.startswith(f"{task.id}\tpending\tsend\t")
    assert row.endswith("\tbulk")
    assert "spelling" not in cli("pause", "--queue-name", "bulk").output
    assert "Paused: queue bulk" in cli("status", task.id).output
    for command in (["status", task.id], ["stats"], ["report"]):
        output = cli(*command).output
        assert "send" in output
        assert ":::" not in output
