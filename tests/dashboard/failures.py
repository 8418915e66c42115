"""Failed tasks for the dashboard to show."""

from buquet import PermanentError, Queue, Worker


def fail_tasks(queue: Queue, *inputs: object) -> list[str]:
    """Have tasks fail, one by one."""
    worker = Worker(queue, check=False)

    @worker.task("mail", max_retries=0)
    def mail(input: object) -> None:
        raise PermanentError(f"refused {input}")

    ids = [queue.submit("mail", each).id for each in inputs]
    worker.drain()
    return ids
