"""How a handler decides what happens to its task: retry it, put it off, or fail it."""

import logging
import threading

from buquet import (
    PermanentError,
    Registry,
    RescheduleError,
    RetryableError,
    RetryPolicy,
    TaskContext,
    Worker,
    connect,
)

logging.getLogger("buquet").setLevel(logging.CRITICAL)  # the failures here are on purpose
queue = connect("memory:")
tasks = Registry()
worker = Worker(queue, tasks)


@tasks.task("flaky", max_retries=5, retry_policy=RetryPolicy(initial_seconds=0.1, jitter=0))
def flaky(context: TaskContext) -> str:
    if context.attempt < 3:
        raise RetryableError("busy")  # as any other exception
    return f"attempt {context.attempt} did it"


@tasks.task("hopeless")
def hopeless() -> None:
    raise PermanentError("no such customer")


@tasks.task("patient", ttl=60)
def patient(context: TaskContext) -> str:
    if context.task.reschedule_count < 2:
        # Not ready yet. This uses up no attempt, and moves the deadline.
        raise RescheduleError(delay_seconds=0.1, extend_expiration_seconds=60)
    return f"put off {context.task.reschedule_count} times, attempt {context.attempt}"


ids = [function.submit().id for function in (flaky, hopeless, patient)]
thread = threading.Thread(target=worker.run)
thread.start()
for task in queue.wait(ids, timeout=10):
    print(task.task_type, task.status, task.output or task.last_error.partition(" (")[0])
print([revision.event for revision in queue.history(ids[2])])
worker.stop()
thread.join()

# Output:
# flaky completed attempt 3 did it
# hopeless failed PermanentError: no such customer
# patient completed put off 2 times, attempt 1
# ['created', 'claimed', 'rescheduled', 'claimed', 'rescheduled', 'claimed', 'completed']
