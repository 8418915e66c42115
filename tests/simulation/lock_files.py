"""Stands in for workers' lock files, whose locks a simulated death couldn't release."""

from contextlib import contextmanager

from tests.simulation.engine import current


class SimLockFile:
    """Behaves like `LockFile`, with the files in `Process.machine`."""

    def __init__(self, _store, worker_id, holdings):
        self._worker_id = worker_id
        self._read_holdings = holdings
        self._holdings = None
        self._locker = None

    @contextmanager
    def held(self):
        process = self._locker = current().process
        files = {} if process.machine is None else process.machine
        files[self._worker_id] = self
        self._holdings = self._read_holdings()  # they are empty, but their fields vary by release
        try:
            yield
        finally:
            if not process.is_dead:
                del files[self._worker_id]

    def update(self):
        if not current().process.is_dead:
            self._holdings = self._read_holdings()

    def dead_workers(self):
        process = current().process
        for worker_id, file in list((process.machine or {}).items()):
            if file._locker.is_dead and worker_id in process.machine:
                owner, file._locker = file._locker, process
                try:
                    yield worker_id, file._holdings
                    process.machine.pop(worker_id, None)
                finally:
                    file._locker = owner
