"""The rows of the `django` group: each queue, on each store that a Django project would give it."""

import sys
from functools import cache
from importlib.metadata import version
from pathlib import Path

from attrs import evolve, frozen

from scripts.bench.race import install

CONCURRENCY = 8
"""How many tasks each queue runs at a time."""

STORES = {"sqlite": "SQLite", "redis": "Redis", "postgres": "PostgreSQL"}

MANAGE = ("-m", "django")
PSYCOPG = "psycopg[binary]"


@frozen(kw_only=True)
class Queue:
    """A task queue, and how to run its workers."""

    package: str
    app: str
    """Its app in `contestants/django_project`."""
    worker: tuple[str, ...]
    """The arguments with which Python starts a worker."""
    copies: int = 1
    """How many such workers it takes to run `CONCURRENCY` tasks at a time."""
    concurrency: int = CONCURRENCY
    """How many tasks its workers run at a time."""
    extras: tuple[str, ...] = ()
    """What to install besides the package and Django."""
    pool: str = ""
    migrate: tuple[str, ...] = (*MANAGE, "migrate")
    """The arguments with which Python creates the queue's tables."""
    note: str = ""
    """What you need to know to compare its throughput."""


@frozen
class Row:
    """A queue on a store."""

    store: str
    queue: Queue

    @property
    def key(self) -> str:
        """What selects the row on the command line, such as `redis.celery-threads`."""
        return f"{self.store}.{self.queue.package}-{self.queue.pool}".removesuffix("-")

    @property
    def how(self) -> str:
        """What tells the row from the queue's other rows."""
        store = STORES[self.store]
        return f"{self.queue.pool}, {store}" if self.queue.pool else store

    @property
    def name(self) -> str:
        """What the row is called in messages."""
        return f"{self.queue.package}, {self.how}"


BUQUET = Queue(package="buquet", app="with_buquet", worker=(*MANAGE, "buquet", "worker"))
CELERY_API = Queue(
    package="buquet",
    app="with_celery_api",
    worker=(*BUQUET.worker, f"--processes={CONCURRENCY}"),
    pool="celery-api",
)
HUEY = Queue(package="huey", app="with_huey", worker=(*MANAGE, "run_huey"))
TASKS_DB = Queue(
    package="django-tasks-db",
    app="with_tasks_db",
    worker=(*MANAGE, "db_worker"),
    copies=CONCURRENCY,
    extras=("django-tasks", PSYCOPG),
)
Q2 = Queue(package="django-q2", app="with_q2", worker=(*MANAGE, "qcluster"), extras=(PSYCOPG,))
POTATOQ = Queue(
    package="potatoq",
    app="with_potatoq",
    worker=(*MANAGE, "potatoq", "worker", f"--concurrency={CONCURRENCY}"),
    extras=(PSYCOPG,),
    migrate=(*MANAGE, "potatoq", "migrate"),
)
CELERY_PREFORK = Queue(
    package="celery",
    app="with_celery",
    worker=("-m", "celery", "--app=with_celery.tasks", "worker"),
    extras=("celery[redis]",),
    pool="prefork",
)
CELERY_THREADS = evolve(
    CELERY_PREFORK, worker=(*CELERY_PREFORK.worker, "--pool=threads"), pool="threads"
)
RQ = Queue(
    package="rq",
    app="with_rq",
    worker=(*MANAGE, "rqworker-pool", "default", f"--num-workers={CONCURRENCY}"),
    extras=("django-rq",),
)
PROCRASTINATE = Queue(
    package="procrastinate",
    app="with_procrastinate",
    worker=(*MANAGE, "procrastinate", "worker", f"--concurrency={CONCURRENCY}"),
    extras=(PSYCOPG,),
)
PGQUEUER = Queue(
    package="pgqueuer",
    app="with_pgqueuer",
    worker=("-m", "with_pgqueuer.tasks", "worker"),
    extras=("asyncpg", PSYCOPG),
    migrate=("-m", "with_pgqueuer.tasks", "install"),
    note="stores no results, and deletes the arguments of finished tasks",
)

ROWS = (
    *(Row("sqlite", queue) for queue in (BUQUET, CELERY_API, HUEY, TASKS_DB, Q2, POTATOQ)),
    *(Row("redis", queue) for queue in (CELERY_PREFORK, CELERY_THREADS, RQ)),
    *(Row("postgres", queue) for queue in (BUQUET, CELERY_API)),
    *(Row("postgres", queue) for queue in (TASKS_DB, Q2, PROCRASTINATE, PGQUEUER, POTATOQ)),
)


@cache
def installed(queue: Queue) -> tuple[Path, str]:
    """Return a Python that has the queue and our version of Django, and the queue's version."""
    if queue.package == "buquet":
        return Path(sys.executable), version("buquet")
    return install(queue.package, *queue.extras, f"django=={version('django')}")
