"""buquet on SQLite: a chain or a join, from its first submit to the end of its last task."""

import json
import sys
from time import perf_counter

from buquet import TaskContext, Worker, connect

path, tasks, shape = sys.argv[1], int(sys.argv[2]), sys.argv[3]
queue = connect(path=path)
worker = Worker(queue)


@worker.task("add")
def add(number: int, context: TaskContext) -> int:
    """Add up the results of its dependencies."""
    total: int = number + sum(each.result() for each in context.dependencies)
    if total == tasks:
        print(json.dumps({"all": perf_counter() - begun, "done": total}))
        worker.stop()
    return total


begun = perf_counter()
if shape == "join":
    queue.submit("add", 0, depends_on=queue.submit_many([("add", 1)] * tasks))
else:
    last = None
    for _ in range(tasks):
        last = queue.submit("add", 1, depends_on=last)
worker.run()
