"""Run a task every night. Three nights pass at once here, on a fake clock."""

from buquet import Registry, Sweeper, TaskContext, Worker, connect
from buquet.testing import FakeClock

tasks = Registry()


@tasks.periodic("0 3 * * *", timezone="Europe/Berlin", ttl="next", arguments={"region": "eu"})
@tasks.task("report", max_retries=15)
def report(region: str, context: TaskContext) -> None:
    print(f"report for {region}, due at {context.task.available_at:%d %B, %H:%M} UTC")


clock = FakeClock()  # leave it out, and use a real store
queue = connect("memory:", clock=clock)
worker = Worker(queue, tasks)
worker.run(burst=True)  # without burst it runs until it is stopped, and this is all there is to do

for _ in range(3):
    clock.advance(days=1)
    Sweeper(queue).sweep_once()  # which a running worker does each minute
    worker.drain()

queue.schedules.disable("report")
clock.advance(days=1)
Sweeper(queue).sweep_once()
worker.drain()
print("disabled:", not queue.schedules.get("report").is_enabled)

# Output:
# report for eu, due at 02 January, 02:00 UTC
# report for eu, due at 03 January, 02:00 UTC
# report for eu, due at 04 January, 02:00 UTC
# disabled: True
