"""Set deadlines: a task that nobody has started by then never runs."""

from datetime import timedelta

from buquet import Registry, TaskContext, TaskExpired, TaskStatus, Worker, connect

queue = connect("memory:")
tasks = Registry()
worker = Worker(queue, tasks)


@tasks.task("remind")
def remind(about: str, context: TaskContext) -> None:
    left = context.remaining()
    print(about, "with time left:", left is not None and left > timedelta(seconds=30))


# The deadline counts from when the task is due, here in an hour.
later = remind.using(delay=timedelta(hours=1), ttl=timedelta(minutes=5)).submit("stretch")
print("the window is", later.expires_at - later.available_at)

in_time = remind.using(ttl=60).submit("lunch")
too_late = remind.using(ttl=0).submit("breakfast")

worker.drain()

for task in queue.wait([in_time.id, too_late.id], timeout=5):
    print(task.input["about"], task.status)

# Expired is neither failed nor cancelled. Expired tasks can be listed, and have their own error.
print([task.input["about"] for task in queue.list(status=TaskStatus.EXPIRED)])
try:
    queue.get(too_late.id).result()
except TaskExpired:
    print("there is no result")

# Still wanted? Submit it again, as a new task with a new deadline.
again = queue.resubmit(too_late.id, ttl=60)
print(again.input["about"], again.status)

# Output:
# the window is 0:05:00
# lunch with time left: True
# lunch completed
# breakfast expired
# ['breakfast']
# there is no result
# breakfast pending
