"""Each failure of a Celery task is logged once and reaches Sentry once, unless it is expected."""

import json
from collections import Counter

import pytest

from tests.contrib.celery.processes.projects import Project
from tests.support.ports import refusing_port

pytestmark = pytest.mark.long

RESULTS = {
    "expected": ("FAILURE", "LookupError"),
    "unexpected": ("FAILURE", "LookupError"),
    "exhausted": ("FAILURE", "LookupError"),
    "recovers": ("SUCCESS", 2),
    "overdue": ("FAILURE", "TimeLimitExceeded"),
}
MARKS_OF_TIME_LIMIT = ("Hard time limit", "Task handler raised error", "exited with")


def task_names(*ways_to_end):
    return [f"reporting.{way}" for way in ways_to_end]


def count_by_task(reports, names):
    """Count reports by the task that they name. One that names no task stands for itself."""
    return Counter(next((name for name in names if name in text), text) for text in reports)


def logged_errors(worker):
    records = [json.loads(line) for line in worker.log.splitlines()]
    return [json.dumps(record) for record in records if record["level"] in ("ERROR", "CRITICAL")]


def split_off_reports_of_pool(reports):
    """Return the reports of tasks' own errors, and Celery's several about a time limit."""
    of_pool = [text for text in reports if any(mark in text for mark in MARKS_OF_TIME_LIMIT)]
    return [text for text in reports if text not in of_pool], of_pool


@pytest.mark.parametrize("loggers", ["enabled", "disabled"])
def test_each_unexpected_failure_is_logged_once_and_sent_to_sentry_once(tmp_path, loggers):
    expected_results = {name: result for way, result in RESULTS.items() for name in task_names(way)}
    with (
        refusing_port() as port,
        Project(tmp_path, "reporting", LOOPBACK_DSN=f"http://key@127.0.0.1:{port}/1") as project,
    ):
        project.environment["PYTHONWARNINGS"] = "ignore"  # they wouldn't be JSON
        if loggers == "disabled":
            worker = project.start_worker(DISABLES_LOGGERS="1")
        else:
            worker = project.start_worker("--log-format=json")

        ids = {name: project.send(f"app.tasks[{name!r}].s()") for name in expected_results}
        results = {name: project.await_result(celery_id) for name, celery_id in ids.items()}
        worker.stop()

        assert results == expected_results
        sentry_events = [event["about"] for event in project.events("sentry")]
        for reports in (logged_errors(worker), sentry_events):
            of_tasks, of_pool = split_off_reports_of_pool(reports)
            assert count_by_task(of_tasks, ids) == Counter(task_names("unexpected", "exhausted"))
            assert any("reporting.overdue" in text for text in of_pool)
        # Sentry gives each retry new headers, which must not make it a new task.
        for name in task_names("recovers", "exhausted"):
            [task] = project.tasks_of(ids[name])
            assert task.retry_count == 2
            assert "sentry-trace" in json.dumps(task.input)
