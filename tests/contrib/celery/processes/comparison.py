"""Runs an unchanged app on Celery with Redis, and on buquet, so that one test judges both.

Such an app imports `Celery` from Celery itself. It takes its broker from the variable
OLD_BROKER_URL, and its result backend from RESULT_BACKEND if that is set.
"""

from contextlib import ExitStack, contextmanager

from tests.contrib.celery.processes.projects import Project
from tests.contrib.celery.processes.stores import running_redis

SIDES = ("redis", "buquet")
LOADER = {"CELERY_LOADER": "buquet.contrib.celery:Loader"}


@contextmanager
def project_on(side, folder, module, **variables):
    """Yield a project on one of `SIDES`. Start its worker with `start_celery("worker")`."""
    with ExitStack() as stack:
        if side == "redis":
            url = stack.enter_context(running_redis(folder))
            own = {"OLD_BROKER_URL": url, "RESULT_BACKEND": url}
        else:
            own = LOADER
        yield stack.enter_context(Project(folder, module, **own | variables))
