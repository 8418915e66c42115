"""Two releases of a sample site share a queue, and no task fails."""

import re
import shutil
from contextlib import ExitStack, contextmanager

import pytest

from buquet import connect
from tests.contrib.example_apps import Visitor, running
from tests.docs.reading import ROOT
from tests.support.helpers import wait_until

SERVERS = {
    "django": "python manage.py migrate --run-syncdb -v0\ngunicorn club.wsgi",
    "flask": "gunicorn --preload 'club:create_app()'",
}
WORKERS = {"django": "python manage.py buquet_worker", "flask": "flask --app club buquet worker"}

DJANGO_TASKS = """
from django.tasks import task
from buquet.contrib.django import tasks

@task
def audit(email): ...

@task
def index(email): ...

def joined(email):
    audit.enqueue(email)
    index.enqueue(email)
"""


def replace(path, *changes):
    text = path.read_text()
    for old, new in changes:
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    path.write_text(text)


def first_release(name, site):
    """Copy a sample, with its data outside the release. Django's also gets `@task` functions."""
    shutil.copytree(ROOT / "examples" / name, site, ignore=shutil.ignore_patterns("*.db*", ".*"))
    if name == "flask":
        moved = [(each, str(site.parent / each)) for each in ("queue.db", "club.db")]
        replace(site / "club.py", *moved, ('MAIL="mail"', 'MAIL="../mail"'))
        return
    backend = 'TASKS = {"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}}'
    replace(site / "club/settings.py", ("parents[1]", f"parents[2]\n{backend}"))
    (site / "club/jobs.py").write_text(DJANGO_TASKS)
    replace(site / "club/tasks.py", ("from club.models", "import club.jobs\nfrom club.models"))
    replace(
        site / "club/views.py",
        ("from club.models", "from club.jobs import joined\nfrom club.models"),
        ("sign_up.save()", "sign_up.save(); joined(member.email)"),
    )


def second_release(name, site):
    """Add a function and an argument, and rename a function, in each way of declaring them."""
    first_release(name, site)
    registry, member, tasks, views = {
        "django": ("tasks", "member_id", "club/tasks.py", "club/views.py"),
        "flask": ("buquet", "email", "club.py", "club.py"),
    }[name]
    gift = f'task("gift")\ndef gift(day: date): return day.year\n@{registry}.'
    replace(
        site / tasks,
        ("from datetime import ", "from datetime import date, "),
        ('task("report")', gift + 'task("report")'),
        (f"def welcome({member})", f"def welcome({member}, language='en')"),
        ('task("report")', 'task("census", aliases=["report"])'),
    )
    call = "mail.prepare(email" if name == "flask" else "mail.submit(member.id"
    replace(
        site / views,
        (call, f"{call}, language='fr'"),
        ('on its way.")', 'on its way."); gift.submit(date(2030, 1, 1))'),
    )
    if name == "django":
        replace(site / views, ("import remind", "import date, gift, remind"))
        replace(
            site / "club/jobs.py",
            ("def audit(email)", "def badge(): ...\n@task\ndef audit(email, source=None)"),
            ("@task\ndef index", "@tasks.options(aliases=['club.jobs.index'])\n@task\ndef reindex"),
            ("audit.enqueue(email)", "audit.enqueue(email, 'web'); badge.enqueue()"),
            ("index.enqueue", "reindex.enqueue"),
        )


@contextmanager
def serving(name, site):
    with running(SERVERS[name], site) as server:
        listening = (re.search(r"Listening at: (\S+)", line) for line in server.stderr)
        yield Visitor(next(found[1] for found in listening if found))


@pytest.mark.long
@pytest.mark.parametrize("name", ["django", "flask"])
def test_a_rolling_deploy_fails_no_task(name, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    first_release(name, old)
    second_release(name, new)
    members = []

    def visit(site):
        """Sign up and ask for a report. Return the ids of the tasks that this submits."""
        before = {task.id for task in queue.list()}
        members.append(f"member{len(members)}@example.org")
        site.post("/", email=members[-1])
        site.post("/report")
        return [
            task.id for task in queue.list() if task.id not in before and task.name != "nightly"
        ]

    def waiting_for_newer_code():
        return {task.name for task in queue.list() if "newer code" in (task.last_error or "")}

    with ExitStack() as stack:
        queue = stack.enter_context(connect(path=tmp_path / "queue.db"))
        old_site, new_site = (stack.enter_context(serving(name, each)) for each in (old, new))
        old_worker = stack.enter_context(running(WORKERS[name], old))

        ids = visit(old_site)
        queue.wait(ids, timeout=60)

        ids += visit(new_site)  # while only the old worker runs
        jobs = {f"club.jobs.{each}" for each in ("audit", "badge", "reindex") if name == "django"}
        wait_until(lambda: waiting_for_newer_code() == {"welcome", *jobs})

        stack.enter_context(running(WORKERS[name], new))
        wait_until(lambda: len(queue.workers()) == 2)
        ids += visit(old_site) + visit(new_site)

        old_worker.terminate()
        assert old_worker.wait(30) == 0
        ids += visit(old_site) + visit(new_site)
        tasks = queue.wait(ids, timeout=60)

    assert {(task.status, task.attempt, task.last_error) for task in tasks} == {
        ("completed", 1, None)
    }
    assert {task.name for task in tasks} >= {"welcome", "gift", "report", "census", *jobs}
    mails = "".join(path.read_text() for path in (tmp_path / "mail").rglob("*") if path.is_file())
    assert sorted(re.findall("^To: (member.*)$", mails, re.MULTILINE)) == members
