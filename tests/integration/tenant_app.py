"""The tasks that the worker processes in the tests of tenants run."""

import time

from buquet import Registry


def declare(mails_fair):
    tasks = Registry()
    for task_type, fair in [("import", "tenant"), ("mail", mails_fair)]:
        tasks.task(task_type, fair=fair)(lambda tenant, seconds: time.sleep(seconds))
    return tasks
