"""django-structlog passes a request's id to the task, through a bootstep and signals."""

import pytest

from tests.contrib.celery.processes.comparison import SIDES, project_on

pytestmark = [pytest.mark.long, pytest.mark.celery_sites]


@pytest.mark.parametrize("side", SIDES)
def test_task_has_the_logging_context_of_its_caller(tmp_path, side):
    with project_on(side, tmp_path, "structured_logs") as project:
        project.start_celery("worker", "-c1")

        call = project.evaluate("call_in_request('r-17')")

        state, context = project.await_result(call)
        assert (state, context["request_id"], context["task_id"]) == ("SUCCESS", "r-17", call)
