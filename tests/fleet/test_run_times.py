"""Views give the handler's own time, though a busy worker prefetches tasks and gathers results."""

from datetime import timedelta

import pytest
from prometheus_client import REGISTRY

from buquet import PermanentError
from buquet.client.query.report import report_on
from buquet.core import timing


@pytest.mark.parametrize("seconds", [0.022, 1])
def test_in_a_backlog_the_report_and_the_metric_give_the_handlers_time(fleet, seconds):
    def handler(input, context):
        fleet.handle(input, context)
        if fleet.ended % 2:
            raise PermanentError("no")

    name = f"timed-{round(seconds * 1000)}"
    fleet.handler = handler
    fleet.submit_batch([seconds] * 60, name)
    fleet.start(types=[name], threads=2)
    fleet.finish()
    fleet.run(5)

    tasks = list(fleet.queue.list())
    assert max(task.ended_at - task.started_at for task in tasks).total_seconds() > 1.5 * seconds
    report = report_on(tasks, fleet.queue.now())[name]
    assert report.ran.percentiles() == {"p50": seconds, "p95": seconds}
    total = REGISTRY.get_sample_value("buquet_task_duration_seconds_sum", {"task_type": name})
    assert total == pytest.approx(60 * seconds)


def test_run_time_of_abandoned_attempt_lasts_until_abandonment(fleet):
    task_id = fleet.submit(1000, timeout_seconds=2, max_retries=0)
    fleet.start()
    fleet.run(30)

    assert timing.ran(fleet.queue.get(task_id), fleet.queue.now()) == timedelta(seconds=2 + 5)
