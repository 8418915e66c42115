"""An unchanged Django project under `celery worker`."""

import json

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.contrib.celery.processes.comparison import LOADER
from tests.contrib.celery.processes.projects import Project
from tests.support.postgres import postgres_server

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("module", "task", "variables"),
    [("untouched", "add", LOADER), ("proj.shell", "tasks.add", {})],
)
def test_tasks_have_delay_on_commit(tmp_path, module, task, variables):
    with Project(tmp_path, module, **variables) as project:
        project.evaluate(f"{task}.delay_on_commit(2, 3)")

        assert [task.status for task in project.queue.list()] == ["pending"]


def test_expiries_are_reported_after_the_database_has_restarted(tmp_path):
    with postgres_server() as server:
        given = conninfo_to_dict(server.url())
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": given["dbname"],
            **{name.upper(): given.get(name, "") for name in ("host", "port", "user", "password")},
        }
        variables = LOADER | {"SITE_DATABASE": json.dumps(database)}
        with Project(tmp_path, "untouched", **variables) as project:
            project.start_celery("worker", "-c1")

            # More calls than the worker has threads for hooks, so that one thread gets two.
            for _ in range(3):
                calls = [project.send("add.s(1, 2).set(countdown=2, expires=1)") for _ in range(6)]
                for call in calls:
                    project.await_event("revoked", id=call)
                server.control("stop", "fast")
                server.control("start")
