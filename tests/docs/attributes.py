"""The attributes that the manual may refer to."""

from attrs import fields

from buquet import Queue, Task, TaskContext, Worker

ATTRIBUTES = {
    "queue": {*dir(Queue), "schedules", "db"},
    "worker": set(dir(Worker)) | {"settings"},
    "context": set(dir(TaskContext)),
    "task": set(dir(Task)) | {each.name for each in fields(Task)},
}
"""The attributes of the objects that the documents call by these names; `queue.db` is a file."""
