"""The task on PgQueuer, and its commands: `python -m with_pgqueuer.tasks install|worker`."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import cache

import asyncpg
import body
import django
import psycopg
import uvloop
from django.conf import settings
from pgqueuer import PgQueuer, run
from pgqueuer.db import AsyncpgDriver, SyncPsycopgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries, SyncQueries


@asynccontextmanager
async def create_worker() -> AsyncIterator[PgQueuer]:
    django.setup()
    # asyncio's default pool has only six threads on two cores.
    threads = ThreadPoolExecutor(settings.CONCURRENCY)
    worker = PgQueuer.from_asyncpg_connection(await asyncpg.connect(settings.STORE_URL))

    @worker.entrypoint("work")
    async def work(job: Job) -> None:
        await asyncio.wrap_future(threads.submit(body.run, **json.loads(job.payload)))

    yield worker


def submit(**arguments: object) -> None:
    _queries().enqueue("work", json.dumps(arguments).encode())


@cache
def _queries() -> SyncQueries:
    return SyncQueries(SyncPsycopgDriver(psycopg.connect(settings.STORE_URL, autocommit=True)))


async def _create_tables() -> None:
    connection = await asyncpg.connect(settings.STORE_URL)
    await Queries(AsyncpgDriver(connection)).install()
    await connection.close()


if __name__ == "__main__":
    # `pgq run` does the same, but that command of PgQueuer 1.6 fails with Typer 0.35.
    uvloop.run(run(create_worker) if sys.argv[1] == "worker" else _create_tables())
