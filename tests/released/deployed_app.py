"""The app whose deploys remove schedules in the stored queues."""

from buquet import Registry

QUEUE_NAMES = [f"queue-{number}" for number in range(101)]
"""With a type in so many queues, a worker's record is stored in its packed form."""


def _declare(*schedule_names):
    tasks = Registry(name="shop", other_queues=QUEUE_NAMES)
    for name in schedule_names:
        tasks.periodic("30 * * * *")(tasks.task(name)(lambda: None))
    return tasks


# A schedule belongs to the module that is being imported. If that were the recorder, the tests'
# workers would take the schedules for those of a module that they haven't imported.
FIRST_VERSION = _declare("kept", "marked", "stopped")
SECOND_VERSION = _declare("kept", "marked")
THIRD_VERSION = _declare("kept")
