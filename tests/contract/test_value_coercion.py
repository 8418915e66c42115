"""A value that is nearly right is taken as it was meant."""

from datetime import timedelta
from decimal import Decimal

import pytest
from django.utils.functional import lazystr

from buquet import Registry, RescheduleError, RetryableError, RetryPolicy, Sweeper, Worker, connect

MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)


@pytest.fixture(
    params=[lambda span: span, timedelta.total_seconds, lambda span: Decimal(span.total_seconds())],
    ids=["timedelta", "float", "Decimal"],
)
def spelled(request):
    return request.param


def test_the_durations_of_a_task_are_seconds_or_a_timedelta(buquet_queue, spelled):
    minute, now = spelled(MINUTE), buquet_queue.now()
    policy = RetryPolicy(initial_seconds=minute, max_seconds=minute)
    options = {"timeout_seconds": minute, "retry_policy": policy}

    task = buquet_queue.submit(
        "job", delay=minute, ttl=minute, unique="a", unique_for=minute, **options
    )
    other = buquet_queue.submit("job", ttl_seconds=minute)
    schedule = buquet_queue.schedules.save("often", "job", every=minute, ttl=minute, **options)

    assert (task.available_at, task.expires_at) == (now + MINUTE, now + 2 * MINUTE)
    assert (task.timeout_seconds, task.remembered_seconds) == (60, 60)
    assert task.retry_policy == RetryPolicy(initial_seconds=60, max_seconds=60)
    assert other.expires_at == now + MINUTE
    assert (schedule.every_seconds, schedule.ttl_seconds, schedule.timeout_seconds) == (60, 60, 60)


def test_the_durations_of_a_process_are_seconds_or_a_timedelta(tmp_path, buquet_clock, spelled):
    names = ("lease", "grace", "poll_min", "poll_max", "sweep_interval", "prune_after")
    day, tasks = spelled(DAY), Registry(timeout_seconds=spelled(MINUTE))
    job = tasks.task("job")(lambda: 1)
    with connect(
        path=tmp_path / "q.db", give_up_after=spelled(MINUTE), clock=buquet_clock
    ) as queue:
        worker = Worker(queue, tasks, **dict.fromkeys(names, day))
        task = job.submit()
        worker.drain()
        assert queue.wait(task.id, timeout=day).result() == 1
        buquet_clock.advance(days=2)

        assert queue.prune(older_than=day, dry_run=True).tasks == 1
        assert Sweeper(queue, prune_after=day).sweep_once(full=True, ahead=day).pruned == 1
    assert [getattr(worker.settings, name) for name in names] == [DAY] * len(names)
    assert job.handler.timeout_seconds == 60


@pytest.mark.parametrize(
    ("signal", "wait"),
    [(RescheduleError(-0.2), 1), (RescheduleError(5, -0.2), 5), (RetryableError(delay=-0.2), 0)],
    ids=repr,
)
def test_a_moment_that_has_just_passed_means_as_soon_as_possible(buquet_queue, signal, wait):
    worker, starts = Worker(buquet_queue), []

    @worker.task("job")
    def job(input, context):
        starts.append(context.task.available_at)
        if len(starts) == 1:
            raise signal

    task = buquet_queue.submit("job", delay=-0.2, ttl=60)
    worker.drain(retries=True)

    assert starts == [task.created_at, task.created_at + timedelta(seconds=wait)]
    assert buquet_queue.get(task.id).expires_at == task.created_at + MINUTE


@pytest.mark.parametrize(
    ("fraction", "expected"), [(1.0000000000000007, 1), (-1e-16, 0), (Decimal("0.25"), 0.25)]
)
def test_progress_is_clamped_and_may_have_lazy_text(buquet_queue, fraction, expected):
    worker = Worker(buquet_queue)

    @worker.task("job")
    def job(input, context):
        context.report_progress(fraction, lazystr("done"))
        return [context._claim.progress.fraction, context._claim.progress.text]

    task = buquet_queue.submit("job")
    worker.drain()

    assert buquet_queue.get(task.id).result() == [expected, "done"]


def test_none_undoes_the_default_of_a_registry(buquet_queue):
    tasks = Registry(retry_on=OSError, give_up_on=ZeroDivisionError, queue_name="mail")
    job = tasks.task("job", retry_on=None, give_up_on=None, queue_name=None)(lambda: 1 / 0)
    worker = Worker(buquet_queue, tasks, queue_names=["default"])
    task = job.using(max_retries=1).submit()

    worker.drain(retries=True)

    assert buquet_queue.get(task.id).attempt == 2


@pytest.mark.parametrize("ttl", [-0.001, -MINUTE], ids=str)
def test_a_computed_ttl_that_has_passed_is_a_past_deadline(buquet_queue, ttl):
    assert buquet_queue.submit("job", ttl=ttl).expires_at == buquet_queue.now()
