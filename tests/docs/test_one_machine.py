"""The page "Deployment" works as it is written. Plain processes stand in for its containers."""

from contextlib import closing

import pytest
import yaml

from buquet import connect
from tests.docs.one_machine import (
    PAGE,
    PLATFORMS,
    Machine,
    add_the_code_of_the_page,
    commands_that_create_the_project,
)
from tests.docs.reading import blocks, blocks_under
from tests.support.processes import await_true

MAIL = """
MAILERS["default"] = {
    "BACKEND": "django.core.mail.backends.filebased.EmailBackend",
    "OPTIONS": {"file_path": BASE_DIR / "mail"},
}
"""

REMOVED = """
from datetime import UTC, datetime

@tasks.periodic(every=60, starts_at=datetime(2100, 1, 1, tzinfo=UTC))
@tasks.task
def empty_trash(): ...
"""


@pytest.mark.long
@pytest.mark.parametrize("place", ["beside", "inside"])
def test_the_site_runs_tasks_mails_failures_and_is_restored(place, tmp_path):
    prepare, start, stop, fail = blocks(PAGE, "sh")
    back_up, restore = blocks_under(PLATFORMS, "A nightly backup with Docker", "sh")
    [compose] = map(yaml.safe_load, blocks(PAGE, "yaml"))
    [health_check] = map(
        yaml.safe_load, blocks_under(PLATFORMS, "A worker inside the web server", "yaml")
    )
    services = compose["services"]
    files = {"mysite/settings.py": MAIL, "shop/tasks.py": ""}
    if place == "inside":
        del services["worker"]
        services["web"] |= health_check
        files["mysite/wsgi.py"] = ""

    with closing(Machine(tmp_path, services)) as machine:
        machine.run(commands_that_create_the_project() + prepare)
        add_the_code_of_the_page(tmp_path, files)
        code = (module := tmp_path / "shop/tasks.py").read_text()
        module.write_text(code + REMOVED)
        machine.run("python manage.py buquet schedule sync")  # as a worker of the last deploy did
        module.write_text(code)
        machine.run(start + fail)
        with connect(path=tmp_path / "data/queue.db") as queue:
            await_true(lambda: sum(task.status.is_final for task in queue.list()) == 3, 60)
            assert len(queue.workers()) == 1
            [removed] = queue.schedules
            assert queue.workers()[0].removed_schedules == (removed.name,)
            machine.run(back_up + stop)
            assert not queue.workers()
            queue.submit("after_the_backup")
        machine.run(restore)

    [mail] = (tmp_path / "mail").iterdir()
    assert "shop.tasks.broken has failed" in mail.read_text()
    assert "ZeroDivisionError" in mail.read_text()
    with connect(path=tmp_path / "data/queue.db") as restored:
        assert restored.paused()
        ends = {task.name: (task.status, task.output) for task in restored.list()}
    assert ends == {
        "shop.tasks.greet": ("completed", "Hello Ann"),
        "shop.tasks.broken": ("failed", None),
        "tell_admins": ("completed", None),
    }
