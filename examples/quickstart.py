"""Submit a task, run it, and read its result, on a SQLite file."""

import tempfile
from pathlib import Path

from buquet import Registry, Worker, connect

folder = tempfile.TemporaryDirectory()
queue = connect(path=Path(folder.name) / "queue.db")  # or connect("s3://my-bucket/prefix")
tasks = Registry()


@tasks.task("greet")
def greet(name: str) -> str:
    return f"Hello, {name}!"


worker = Worker(queue, tasks, threads=2)

# --- in the producer

task = greet.submit("Ann")
print(task.status)

# --- in the worker, usually another process

worker.run(burst=True)  # without burst it runs until it is stopped

# --- back in the producer

task = queue.wait(task.id, timeout=5)
print(task.status, task.output)
for revision in queue.history(task.id):
    print(revision.version, revision.event)

queue.close()
folder.cleanup()

# Output:
# pending
# completed Hello, Ann!
# 1 created
# 2 claimed
# 3 completed
