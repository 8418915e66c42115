"""huey on SQLite: a pipeline or a chord, from its first submit to the end of its last task."""

import json
import sys
import threading
from time import perf_counter

from huey import SqliteHuey, chord

path, tasks, shape = sys.argv[1], int(sys.argv[2]), sys.argv[3]
huey = SqliteHuey(filename=path, fsync=True)
done = threading.Event()


@huey.task()
def add(number: int, results: int | list[int] = 0) -> int:
    """Add up the results that it is given."""
    total = number + (results if isinstance(results, int) else sum(results))
    if total == tasks:
        print(json.dumps({"all": perf_counter() - begun, "done": total}))
        done.set()
    return total


begun = perf_counter()
if shape == "join":
    huey.enqueue(chord([add.s(1) for _ in range(tasks)], add.s(0)))
else:
    pipeline = add.s(1)
    for _ in range(tasks - 1):
        pipeline.then(add, 1)
    huey.enqueue(pipeline)
consumer = huey.create_consumer(workers=4, worker_type="thread", periodic=False)
consumer.start()
done.wait()
consumer.stop(graceful=True)
