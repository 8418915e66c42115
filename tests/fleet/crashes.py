"""Workers that crash and are replaced, and tasks that have been through crashes."""

from functools import partial

from attrs import evolve

from buquet.core.keys import batch_id_of_task
from buquet.core.transitions import change_tasks
from buquet.testing import Crash
from tests.simulation.engine import current


class Supervisor:
    """Replaces its worker two seconds after a crash, on the same machine."""

    def __init__(self, fleet, **options):
        self._fleet = fleet
        self._options = options
        self._machine = {}
        self._start()

    def _start(self):
        self._process, worker = self._fleet.add_worker(**self._options)
        self._process.machine = self._machine
        worker.task("culprit")(self._crash_after)
        worker.task("hungry")(partial(self._use_memory, []))
        self._fleet.engine.start(self._process, "main", partial(self._run, worker))

    def _run(self, worker):
        worker.run()

    def _use_memory(self, sizes, size):
        sizes.append(size)
        for _ in range(12):
            self._fleet.bucket.clock.sleep(1)
            if sum(sizes) > 100:
                self._crash_after(0)
        sizes.remove(size)

    def _crash_after(self, seconds):
        self._fleet.bucket.clock.sleep(seconds)
        assert current().process is self._process
        self.kill()
        raise Crash

    def kill(self):
        self._process.die()
        self._fleet.engine.at(self._fleet.engine.time + 2, self._start)

    def kill_repeatedly(self, times):
        for _ in range(times):
            self._fleet.run(15)
            self.kill()


class Cron(Supervisor):
    """Starts a burst each minute, on the same machine."""

    def _run(self, worker):
        self._fleet.engine.at(self._fleet.engine.time + 60, self._start)
        worker.run(burst=True)

    def kill(self):
        self._process.die()


def submit_suspect(fleet, seconds, crashes=2, **options):
    """Submit a task that counts as crashed, although its last change wasn't a recovery."""
    task_id = fleet.submit(seconds, **options)
    change = partial(evolve, lost_count=crashes, retry_count=crashes, attempt=crashes)
    fleet.queue.ledger.change(
        batch_id_of_task(task_id), lambda batch, facts: change_tasks(batch, facts, change)
    )
    return task_id
