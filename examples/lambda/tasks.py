"""The tasks. Import this module wherever you submit them."""

from buquet import Registry, connect

queue = connect(doorbell=False)  # the store in BUQUET_URL; S3's notifications replace the doorbell
tasks = Registry(timeout_seconds=45)  # below the grace period
tasks.bind(queue)


@tasks.task("send_email", ttl=3600)
def send_email(to: str) -> str:
    return f"sent to {to}"


@tasks.on_expired
def report_expiry(task):
    print(f"{task.task_type} was not started in time: {task.expiry_reason}")
