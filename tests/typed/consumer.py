"""What an application looks like to a type checker. It is checked, and run."""

from datetime import timedelta

from buquet import Registry, Task, TaskContext, TaskFunction, Worker, connect

tasks = Registry()


@tasks.task
def add(left: int, right: int = 2) -> int:
    return left + right


@tasks.task(
    "send_email",
    ttl=timedelta(hours=1),
    max_retries=5,
    priority=10,
    retry_on=(ConnectionError, TimeoutError),
)
def send_email(to: str, subject: str = "Hello", *, context: TaskContext | None = None) -> str:
    return f"{subject}, {to}, attempt {context.attempt if context else 0}"


plain: int = add(1, right=3)
text: str = send_email("ann@example.org")
later: TaskFunction[..., str] = send_email.using(delay=timedelta(minutes=5), unique="ann")


def main() -> list[str]:
    """Submit in every way, run it, and return the outputs."""
    with connect("memory:") as queue:
        tasks.bind(queue)
        one: Task = send_email.submit("ann@example.org")
        many: list[Task] = add.submit_many([{"left": 1}, {"left": 2, "right": 5}])
        mixed: list[Task] = queue.submit_many([add.prepare(3), send_email.prepare("bob")])
        Worker(queue, tasks).drain()
        return [str(queue.get(task.id).result()) for task in (one, *many, *mixed)]
