"""The task on procrastinate."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import body
from django.conf import settings
from procrastinate.contrib.django import app

# A synchronous task would run in asyncio's default pool, which has only six threads on two cores.
threads = ThreadPoolExecutor(settings.CONCURRENCY)


@app.task
async def work(phase: str, number: int, submitted_at: float) -> None:
    await asyncio.wrap_future(threads.submit(body.run, phase, number, submitted_at))


@app.periodic(cron="* * * * *")
@app.task(queueing_lock="recover")
async def recover(timestamp: int) -> None:
    """Retry the jobs of dead workers, which procrastinate leaves to the application."""
    for stalled_job in await app.job_manager.get_stalled_jobs():
        await app.job_manager.retry_job(stalled_job)


submit = work.defer
