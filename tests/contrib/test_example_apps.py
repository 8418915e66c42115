"""The sample sites work as their pages say: a server and a worker, each started by its command."""

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from urllib.error import HTTPError

import pytest

from buquet import Queue, Task, connect
from tests.contrib.example_apps import Visitor, running
from tests.docs.reading import ROOT, blocks
from tests.support.chromium import chromium
from tests.support.helpers import wait_until
from tests.support.marks import heavy
from tests.support.s3_servers import S3Server


def refusal(send: Callable[..., str], path: str, **fields: str) -> int:
    """Return the status with which a site refuses a request."""
    with pytest.raises(HTTPError) as raised:
        send(path, **fields)
    with raised.value as response:
        return response.code


def check_that_only_its_visitor_sees_and_cancels_a_task(visitor: Visitor, queue: Queue) -> None:
    begins_at = f"{queue.now() + timedelta(days=7):%Y-%m-%dT%H:%M}"
    visitor.post("/meeting", title="<b>Tea</b>", begins_at=begins_at)
    (reminder,) = queue.list("pending", "*remind")
    cancel = f"/tasks/{reminder.id}/cancel"
    report = next(queue.list(task_type="report"))
    stranger = Visitor(visitor.url)

    assert "You have no recent tasks." in stranger.see("/tasks")
    assert refusal(stranger.see, f"/report/{report.id}") == 404
    assert refusal(stranger.post, cancel) == 404
    assert refusal(visitor.post, "/tasks/nonsense/cancel") == 404
    assert refusal(visitor.see, cancel) == 405
    for token in ("", "é"):
        assert refusal(visitor.post, cancel, csrf_token=token, csrfmiddlewaretoken=token) == 403
    assert queue.get(reminder.id).status == "pending"
    assert re.findall('action="(.*)"', visitor.see("/tasks")) == [cancel]

    assert visitor.post(cancel) == "/tasks"
    assert visitor.post(f"/tasks/{report.id}/cancel") == "/tasks"  # too late
    assert re.findall(r"<td>(.+)</td>\s*<td>(\w+)</td>", visitor.see("/tasks")) == [
        ("Reminder of &lt;b&gt;Tea&lt;/b&gt;", "cancelled"),
        ("Reminder of Go", "expired"),
        ("Reminder of Chess", "completed"),
        ("Members by provider", "completed"),
        ("Welcome ann@example.org", "completed"),
    ]


def check_that_a_report_keeps_its_link_after_a_resubmit(
    visitor: Visitor, queue: Queue, path: str
) -> None:
    [copy] = queue.resubmit_many([path.rpartition("/")[2]], archive=True, delay=3600).changed
    assert path in visitor.see("/tasks")
    assert "example.org: 1" in visitor.see(path)

    [again] = queue.resubmit_many([queue.cancel(copy.id).id], archive=True).changed
    queue.wait(again.id, timeout=60)
    assert "example.org: 1" in visitor.see(f"/report/{copy.id}")


@contextmanager
def visiting(site: Path) -> Iterator[Visitor]:
    """Start a site's server, and then its worker. Only one of them may create the tables."""
    serve, work = blocks(site / "README.md", "sh")
    with running(serve, site) as server:
        output, listening = "", None
        for line in server.stderr:
            output += line
            if listening := re.search(r"Listening at: (\S+)", line):
                break
        assert listening, output
        with running(work, site):
            yield Visitor(listening[1])


@pytest.mark.long
@pytest.mark.parametrize("name", ["django", "flask"])
def test_the_workers_of_a_site_do_all_that_its_page_says(name: str, tmp_path: Path) -> None:
    site = tmp_path / name
    shutil.copytree(ROOT / "examples" / name, site, ignore=shutil.ignore_patterns("*.db*"))

    with visiting(site) as visitor, connect(path=site / "queue.db") as queue:

        def done(task_type: str) -> Task:
            """The last task of a type, once it has ended."""
            task = next(queue.list(task_type=task_type))
            return queue.wait(task.id, timeout=60)

        def announce(title: str, begins_in: timedelta) -> Task:
            begins_at = f"{queue.now() + begins_in:%Y-%m-%dT%H:%M}"
            visitor.post("/meeting", title=title, begins_at=begins_at)
            return done("*remind")

        visitor.post("/", email="ann@example.org")
        assert done("welcome").status == "completed"

        report = visitor.post("/report")
        assert done("report").output == {"example.org": 1}
        assert "example.org: 1" in visitor.see(report)

        reminder = announce("Chess", timedelta(minutes=30))
        sent = done("send_reminder")
        assert reminder.status == sent.status == "completed"
        assert sent.expires_at == reminder.expires_at
        assert (sent.max_retries, sent.retry_policy.max_seconds) == (50, 300)
        for begins_at in (
            f"{queue.now() - timedelta(minutes=30):%Y-%m-%dT%H:%M}",
            "0001-01-01T00:00",
            "9999-12-31T23:59",
            "soon",
        ):
            assert visitor.post("/meeting", title="Never", begins_at=begins_at) == "/meeting"
        assert list(queue.list(task_type="*remind")) == [reminder]
        late = {"headers": {"label": "Reminder of Go"}, "expires_at": queue.now()}
        assert queue.wait(queue.resubmit(reminder.id, **late).id, timeout=60).status == "expired"

        check_that_only_its_visitor_sees_and_cancels_a_task(visitor, queue)
        check_that_a_report_keeps_its_link_after_a_resubmit(visitor, queue, report)

        queue.schedules.disable("nightly")  # the test may run at three
        due_runs = queue.wait([task.id for task in queue.list(task_type="nightly")], timeout=60)
        extra_mails = sum(run.status == "completed" for run in due_runs)
        triggered = queue.schedules.trigger("nightly")
        assert queue.wait(triggered.id, timeout=60).status == "completed"
        assert done("tell_board").status == "completed"

    # Django may append two mails of one second to the same file.
    mails = "".join(path.read_text() for path in (site / "mail").rglob("*") if path.is_file())
    subjects = re.findall("^Subject: (.*)$", mails, re.MULTILINE)
    assert len(subjects) == 4 + extra_mails  # a hook reports the late reminder
    assert "Soon: Chess" in subjects


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "tasks"), [("django", "club/tasks.py"), heavy("flask", "club.py")]
)
def test_a_site_shows_progress_and_cancels_in_chromium(
    name: str, tasks: str, tmp_path: Path
) -> None:
    site = tmp_path / name
    shutil.copytree(ROOT / "examples" / name, site, ignore=shutil.ignore_patterns("*.db*"))
    # Each step lasts until the browser has seen it.
    is_over = "os.path.exists(f'seen{number}') or context.is_cancellation_requested()"
    gate = f"while not ({is_over}): time.sleep(0.02)"
    (site / tasks).write_text(
        "import os\n" + (site / tasks).read_text().replace("time.sleep(1)", gate)
    )

    # The browser ends first, since gunicorn would wait for its idle connections.
    with visiting(site) as visitor, chromium() as window:
        for member in ("ann", "bob"):
            visitor.post("/", email=f"{member}@example.org")
        window.open(visitor.url)
        window.click("Make a report")
        for step in (1, 2):
            window.wait_until(f"document.querySelector('progress')?.position == {step / 2}")
            (site / f"seen{step}").touch()
        window.wait_until("document.body?.innerText.includes('example.org: 2')")

        def tasks_page() -> str:
            window.open(f"{visitor.url}/tasks")
            return window.text

        (site / "seen1").unlink()
        window.click("Back")
        window.click("Make a report")
        wait_until(lambda: "running 1 of 2 members" in tasks_page())
        assert window.run("return document.querySelector('progress').position") == 0.5
        window.click("Cancel")
        wait_until(lambda: "Members by provider cancelled" in tasks_page())
        window.click("See the report")
        assert "example.org: 2" in window.text


SUBMIT = """
from club.tasks import remind, report, welcome
welcome.using(ttl_seconds=3).submit(1)
remind.using(ttl_seconds=3).enqueue("Chess")
report.submit()
"""


@pytest.mark.long
def test_cron_reports_the_deadlines_that_pass_while_no_worker_runs(
    moto: S3Server, tmp_path: Path
) -> None:
    site = tmp_path / "site"
    shutil.copytree(ROOT / "examples/django", site, ignore=shutil.ignore_patterns("*.db*", "mail"))
    crontab = {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), "BUQUET_URL": moto.url()}

    def manage(*arguments: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [sys.executable, site / "manage.py", *arguments],
            cwd=tmp_path,
            env=crontab | moto.env | {"AWS_EC2_METADATA_DISABLED": "true"},
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done

    expired = ("buquet", "list", "--status", "expired", "--fields", "name,expiry_reason")
    manage("shell", "-c", SUBMIT)
    assert any("2 tasks are past their deadline" in manage(*expired).stderr for _ in range(50))
    assert manage(*expired).stdout == ""

    swept = manage("buquet", "sweep")

    assert "expired: 2\n" in swept.stdout
    mails = "".join(path.read_text() for path in (site / "mail").iterdir())
    assert sorted(re.findall("Subject: Not done: (.*)", mails)) == ["club.tasks.remind", "welcome"]
    listed = manage(*expired)
    assert sorted(listed.stdout.splitlines()) == [
        "club.tasks.remind\tno worker",
        "welcome\tno worker",
    ]
    assert swept.stderr == listed.stderr == ""
