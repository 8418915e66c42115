"""django-celery-beat and django-celery-results work as they do with Redis."""

import pytest

from tests.contrib.celery.processes.comparison import SIDES, project_on

pytestmark = [pytest.mark.long, pytest.mark.celery_sites]

WORKER = ("worker", "--without-mingle", "--without-gossip", "-c1")


@pytest.mark.parametrize("side", SIDES)
def test_django_celery_beat_and_results_work(tmp_path, side):
    with project_on(side, tmp_path, "with_packages", RESULT_BACKEND="") as project:
        project.evaluate("migrate()")
        project.start_celery(*WORKER)
        project.start_celery("beat", "--scheduler=django_celery_beat.schedulers:DatabaseScheduler")

        project.await_event("tick", source="settings", number=2)
        project.evaluate("add_periodic_task()")
        chord = project.send("celery.chord([divide.s(4, 2), divide.s(9, 3)], total.s())")
        failed = project.send("divide.s(1, 0).set(argsrepr='hidden')")

        project.await_event("tick", source="admin", number=2)
        assert project.await_result(chord) == ("SUCCESS", 5)
        assert project.await_result(failed) == ("FAILURE", "ZeroDivisionError")
        assert project.evaluate(f"row_of({failed!r})") == ["divide", "FAILURE", '"hidden"']
