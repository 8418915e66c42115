"""Makes a terminated pool report its calls as lost at once, as it may on a busy machine."""

import time

from celery.concurrency.prefork import TaskPool

on_terminate = TaskPool.on_terminate


def terminate_and_report(self):
    pool = self._pool
    jobs = list(pool._cache.values()) if pool else []
    on_terminate(self)
    for job in jobs:
        if not job.ready():
            pool.mark_as_worker_lost(job, -15)
    time.sleep(1)


TaskPool.on_terminate = terminate_and_report
