"""The task on buquet."""

import body

from buquet import Registry, Worker, connect

tasks = Registry()


@tasks.task
def work(number: int) -> None:
    body.run(number)


worker = Worker(connect(path="queue.db"), tasks)
submit = work.submit
