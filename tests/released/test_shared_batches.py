"""A released process reads correctly what this code writes into its batches, or refuses it."""

from datetime import UTC, datetime, timedelta

import pytest

from buquet import Registry, RescheduleError, RetryPolicy, Worker, connect
from buquet.core import index, transitions
from buquet.testing import FakeClock
from tests.released import RELEASES


def test_the_first_release_gets_a_large_payload_or_an_error(queue, old, monkeypatch):
    task_id = old("0edb16a", "queue.submit('echo', 'x' * 70_000).id")
    lengths = f"len((task := queue.get({task_id!r})).input), len(task.output)"
    worker = Worker(queue)
    worker.task("echo")(lambda input: input)

    worker.drain()
    assert old("0edb16a", lengths) == "70000 70000"

    monkeypatch.setattr("buquet.ledger.payloads.MAX_FORMAT_1_INLINE_BYTES", 100_000)
    queue.archive(task_id)
    assert "needs buquet 0.2" in old("0edb16a", lengths)
    assert queue.get(task_id).apart.keys() == {"input", "output"}


@pytest.mark.parametrize("commit", ["0c7f0d2", RELEASES[-1]])
def test_a_release_runs_a_task_whose_entry_shows_its_wait(queue, old, commit):
    task = queue.submit("echo")

    def claim_and_release(batch, facts):
        claimed = transitions.claim(batch.tasks[0], facts, lease_id="a", lease_expires_at=facts.now)
        released = transitions.release_unstarted(claimed, facts)
        return index.with_tasks(batch, [released], facts.now, facts.tail, wake=True)

    entry = index.entry_of(queue.ledger.change(task.batch_id, claim_and_release).batch)
    old(commit, "(w := buquet.Worker(queue)).task('echo')(lambda input: 1), w.drain()")

    assert entry.waiting_since < entry.due
    assert queue.get(task.id).status == "completed"
    assert not list(queue.ledger.entries())


def test_a_release_refuses_a_batch_while_it_has_a_follow_up(queue, old):
    task_id = old("d3d177b", "queue.submit('save', 1, unique='page').id")
    status = f"queue.get({task_id!r}).status"
    worker, seen = Worker(queue), []

    @worker.task("save")
    def save(input):
        if input == 1:
            queue.submit("save", 2, unique="page", on_conflict="debounce")
        seen.append(old("d3d177b", status))

    worker.drain(raise_errors=True)

    assert "needs buquet 0.2" in seen[0]
    assert seen[1] == "completed"


@pytest.mark.parametrize("commit", ["d3d177b", "93a8907c"])
def test_a_release_reads_and_changes_pauses_beside_cancel_notes(queue, old, commit):
    queue.pause("mail")
    queue.ledger.control.note_cancels([queue.submit("echo").batch_id])
    notes = queue.ledger.control.read().cancel_notes

    assert old(commit, "queue.pause('report') or sorted(queue.paused())") == "['mail', 'report']"
    assert queue.ledger.control.read().cancel_notes == notes != ()


def test_0_5_reads_a_kept_failure_and_displaces_it_with_its_next_submit(queue, old):
    failure = queue.mark_expired(queue.submit("sync", unique=True).id)
    for _ in range(12):
        queue.cancel(queue.submit("sync", unique=True).id)

    printed = old(
        "85f78b7e", "next(queue.list('expired')).id, queue.submit('sync', unique=True).id"
    )

    assert printed.split() == [failure.id, queue.submit("sync", unique=True).id]
    assert list(queue.list("expired")) == []


def test_0_5_honours_one_day_retry_delay_written_by_this_version(queue, old):
    task = queue.submit("sync", retry_policy=RetryPolicy(initial_seconds=86400))

    assert old("85f78b7e", f"queue.get({task.id!r}).retry_policy.delay_seconds(1, 0)") == "86400.0"


def test_0_5_keeps_a_call_in_another_queue_whole(queue, old, tmp_path):
    tasks = Registry(other_queues=["bulk"])
    tasks.bind(queue)
    task = (
        tasks.task("size")(lambda text: text.count("x"))
        .using(queue_name="bulk")
        .submit("x" * 70_000)
    )
    steps = [
        "(worker := buquet.Worker(queue)).task('size')(len)",
        "worker.run(burst=True)",
        f"queue.replay(queue.cancel({task.id!r}).id)",
        "buquet.Sweeper(queue).sweep_once(full=True)",
        "setattr(queue.store, 'now', lambda now=queue.now(): now.replace(year=now.year + 4))",
        "queue.prune(older_than=86400)",
        "queue.copy_to(buquet.connect(path='copy.db')).errors",
    ]
    assert old("85f78b7e", f"[{', '.join(steps)}][-1]").endswith("[]")

    with connect(path=tmp_path / "copy.db") as copy:
        assert copy.stats().unfinished.keys() == {"size"}
        Worker(copy, tasks, queue_names=["bulk"]).drain()
        assert (copy.get(task.id).output, copy.get(task.id).queue_name) == (70_000, "bulk")


def test_0_5_neither_finishes_nor_damages_task_with_forget_option(queue, old):
    secret = "x" * 70_000
    first = queue.submit("size", "")
    waits = queue.submit("size", secret, forget_input="ended", depends_on=first)
    last = queue.submit("size", "", depends_on=waits)
    late = queue.submit("size", secret, forget_input="ended", unique="key", expires_at=queue.now())
    gone = queue.cancel(queue.submit("size", secret, forget_input="ended").id)
    steps = [
        "(worker := buquet.Worker(queue)).task('size')(len)",
        "worker.run(burst=True)",
        f"queue.replay_many([{gone.id!r}]), queue.cancel_many([{waits.id!r}])",
        "setattr(queue.store, 'now', lambda now=queue.now(): now.replace(year=now.year + 4))",
        "buquet.Sweeper(queue).sweep_once(full=True)",
        "queue.prune(older_than=86400)",
        "len(set(queue.copy_to(buquet.connect(path='copy.db')).errors))",
    ]

    assert old("85f78b7e", f"[{', '.join(steps)}][-1]").endswith("\n3")

    assert [queue.get(task.id) for task in (waits, last, late)] == [waits, last, late]
    assert queue.get(gone.id).status == "cancelled"
    assert queue.get(first.id).status == "completed"


def test_the_last_release_resumes_a_task_in_its_chosen_queue_and_forgets_its_input(queue, old):
    tasks = Registry(other_queues=["bulk"])
    tasks.bind(queue)

    @tasks.task("size", forget_input="ended")
    def size(text, context):
        context.report_progress(0.5, data={"row": 2})
        raise RescheduleError(600)

    task = size.using(queue_name="bulk").submit("x" * 70_000)
    Worker(queue, tasks).drain()
    queue.run_now(task.id)
    handler = "lambda text, context: [text.count('x'), context.task.last_progress.data]"
    steps = [
        f"(tasks := buquet.Registry(other_queues=['bulk'])).task('size')({handler})",
        "buquet.Worker(queue, tasks, queue_names=['bulk']).drain()",
    ]

    printed = old(RELEASES[-1], ", ".join(steps))

    ended = queue.get(task.id)
    assert (ended.output, ended.queue_name) == ([70_000, {"row": 2}], "bulk"), printed
    assert (ended.input, ended.is_input_forgotten, ended.last_progress) == (None, True, None)


def save_a_missed_schedule(queue):
    """Save a daily schedule whose first run was due an hour ago. Return that time."""
    due = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1)
    with connect(path=queue.store.path, clock=FakeClock(due - timedelta(hours=1))) as earlier:
        earlier.schedules.save("daily", "size", "abc", every=timedelta(days=1), starts_at=due)
    return due


def test_0_8_runs_our_scheduled_tasks_and_keeps_their_planned_time(queue, old):
    due = save_a_missed_schedule(queue)
    queue.schedules.plan()
    [run] = queue.list()
    queue.cancel(run.id)
    queue.resubmit(run.id)
    queue.replay(run.id)
    steps = "(worker := buquet.Worker(queue)).task('size')(len), worker.run(burst=True)"

    printed = old("f10c27e3", steps)

    assert [(task.output, task.scheduled_for) for task in queue.list()] == [(3, due)] * 2, printed


def test_a_run_that_0_8_planned_late_has_its_planned_time(queue, old):
    due = save_a_missed_schedule(queue)

    assert old("f10c27e3", "queue.schedules.plan()") == "1"

    assert [task.scheduled_for for task in queue.list()] == [due]
