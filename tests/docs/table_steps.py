"""Ends tasks in every way on the site of `test_django_table.py`, which runs this in its folder."""

import signal
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import django
from django.core.management import call_command
from django.db import transaction
from django.test import Client

django.setup()
call_command("makemigrations", "shop", verbosity=0)
call_command("migrate", verbosity=0)

from django.contrib.auth.models import User  # noqa: E402 -- these need the setup
from shop.models import Job  # noqa: E402
from shop.tasks import check_jobs, native, plain, submit_job  # noqa: E402

from buquet import RetryPolicy  # noqa: E402
from buquet.contrib.django import get_queue  # noqa: E402
from buquet.contrib.django.worker import make_worker  # noqa: E402

DYING_WORKER = """
import django
django.setup()
from buquet.contrib.django.worker import make_worker
from shop.tasks import die
worker = make_worker()
worker.on_success(die)  # a worker's hooks come before those of the registry
worker.drain()
"""

queue = get_queue()
wanted = {}


def submit(status, how="", functions=(plain, native), **options):
    """Submit a job of each function, which is to end with this status. Return their ids."""
    methods = [
        getattr(each.using(**options), "enqueue" if each is native else "submit")
        for each in functions
    ]
    ids = [submit_job(method, {"how": how}).task_id for method in methods]
    wanted.update(dict.fromkeys(ids, status))
    return ids


def plan(status, name, **options):
    """Save a schedule with one run, which is to end with this status. Return the run's id."""
    before = {task.id for task in queue.list()}
    queue.schedules.save(name, "plain", {"how": ""}, every=86400, **options)
    [run] = {task.id for task in queue.list()} - before
    wanted[run] = status
    return run


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], check=False).returncode


def rows():
    return dict(Job.objects.values_list("task_id", "status"))


# A rollback leaves nothing, and a commit the row before the task.
with transaction.atomic():
    submit_job(plain.submit, {"how": ""})
    assert (len(rows()), list(queue.list())) == (1, [])
    transaction.set_rollback(True)
assert (rows(), list(queue.list())) == ({}, [])

# The ends of which a hook hears.
submit("completed")
submit("completed", "retry", retry_policy=RetryPolicy(initial_seconds=0.001))
failing = submit("failed", "fail")
submit("cancelled", depends_on=failing)
submit("cancelled", "accept")
submit("expired", ttl=0)
for task_id in submit("cancelled"):
    queue.cancel(task_id, reason="wrong price")
queue.cancel_many(submit("cancelled"))
assert python("manage.py", "buquet", "cancel", *submit("cancelled")) == 0
browser = Client()
browser.force_login(User.objects.create_superuser("admin"))
browser.post("/admin/buquet/task/default/change", {"do": "cancel", "id": submit("cancelled")})
soon = queue.now() + timedelta(minutes=2)
queue.run_now(plan("completed", "runs", starts_at=soon))
queue.mark_expired(plan("expired", "expires", starts_at=soon))
plan("cancelled", "changes", starts_at=soon)
queue.schedules.disable("changes")
make_worker().drain(retries=True)

assert rows() == wanted, (rows(), wanted)
assert Job.objects.filter(error="wrong price").count() == 2
assert "\0" not in "".join(Job.objects.values_list("error", flat=True))
cancelled = [task_id for task_id, status in wanted.items() if status == "cancelled"]
calls = [f"{owner}: {task_id}" for task_id in cancelled for owner in ("queue", "registry")]
assert sorted(Path("calls").read_text().splitlines()) == sorted(calls)

# The ends of which none does.
unheard = submit("cancelled")
unheard.append(plan("cancelled", "unheard", starts_at=soon))
assert python("-m", "buquet", "cancel", "--no-hooks", "--url", "sqlite:///queue.db", *unheard) == 0
[killed] = submit("completed", functions=[plain])
assert python("-c", DYING_WORKER) == -signal.SIGKILL
assert (queue.get(killed).status, rows()[killed]) == ("completed", "running")
assert [rows().get(task_id) for task_id in unheard] == ["pending", "pending", None]
queue.archive(killed)
submit("pending", delay=3600)
new, old = (f"{digit * 8}-0000-4000-8000-{'0' * 12}" for digit in "12")  # never stored
Job.objects.bulk_create([Job(task_id=new), Job(task_id=old)])
Job.objects.filter(pk=old).update(created_at=queue.now() - timedelta(hours=2))
wanted.update({new: "pending", old: "lost"})

check_jobs.submit()
make_worker().drain(raise_errors=True)

assert rows() == wanted, (rows(), wanted)
assert "check_jobs" in [each.task_type for each in make_worker().declare_schedules()]
print("checked")  # noqa: T201
