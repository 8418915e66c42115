"""The last release reads what this code stores in rare cases, which the mixed fleet misses."""

from buquet import Registry, RescheduleError, Worker
from buquet.core import index, transitions
from tests.released import RELEASES


def test_the_last_release_runs_a_task_whose_entry_shows_its_wait(queue, old):
    task = queue.submit("echo")

    def claim_and_release(batch, facts):
        claimed = transitions.claim(batch.tasks[0], facts, lease_id="a", lease_expires_at=facts.now)
        released = transitions.release_unstarted(claimed, facts)
        return index.with_tasks(batch, [released], facts.now, facts.tail, wake=True)

    entry = index.entry_of(queue.ledger.change(task.batch_id, claim_and_release).batch)
    old(RELEASES[-1], "(w := buquet.Worker(queue)).task('echo')(lambda input: 1), w.drain()")

    assert entry.waiting_since < entry.due
    assert queue.get(task.id).status == "completed"
    assert not list(queue.ledger.entries())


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
