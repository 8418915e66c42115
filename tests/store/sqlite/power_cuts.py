"""Workloads that run in a child process, with `syncs.c` preloaded. Each prints JSON."""

import ctypes
import json
import os
import random
import shutil
import sqlite3
import sys
import threading
from pathlib import Path

from attrs import evolve

from buquet import PermanentError, Queue, Worker
from buquet.store import Change, Conflict
from buquet.store.sqlite import SqliteStore

DATABASE = "queue.db"
LOG = "queue.db-wal"
MIB = 2**20


def count_syncs():
    return ctypes.c_int.in_dll(ctypes.CDLL(None), "sync_count").value


def new_worker(queue):
    worker = Worker(queue, check=False)

    @worker.task("measure")
    def measure(input):
        return len(input)

    @worker.task("fail")
    def fail(input):
        raise PermanentError("This task always fails.")

    return worker


class RecordingStore(SqliteStore):
    """After each write, saves the files as a power cut could leave them."""

    def __init__(self):
        super().__init__(DATABASE)
        self.cuts = []
        """The `folder` of each cut, and the `promises` that were made while it was possible."""
        self.skips_syncs = False
        """The planted fault."""
        self._synced = Path(os.environ["SYNCED_FOLDER"])
        self._promises = []
        self._cut_by_sync_count = {}
        self._current_cuts = []
        # Otherwise another thread's write could change the files while they are saved.
        self._recording = threading.RLock()

    def promise(self, kind, name, value):
        """Note something that the caller was told, and that no later power cut may undo."""
        with self._recording:
            self._promises.append((kind, name, value))
            self._update_promises()

    def commit(self, change):
        return self._record(super().commit, self._with_fault(change))

    def commit_many(self, changes):
        return self._record(super().commit_many, [self._with_fault(each) for each in changes])

    def delete(self, keys):
        return self._record(super().delete, keys)

    def delete_if(self, key, etag):
        return self._record(super().delete_if, key, etag)

    def _with_fault(self, change):
        return evolve(change, is_durable=False) if self.skips_syncs else change

    def _record(self, write, *arguments):
        with self._recording:
            answer = write(*arguments)
            self._current_cuts = self._save_cuts()
            self._update_promises()
            return answer

    def _update_promises(self):
        for cut in self._current_cuts:
            cut["promises"] = list(self._promises)

    def _save_cuts(self):
        """Save what is synced. The system may also have written the rest of the log by itself."""
        sync_count = count_syncs()
        if sync_count not in self._cut_by_sync_count:
            self._cut_by_sync_count[sync_count] = self._save_cut(os.link, self._synced / LOG)
        cuts = [self._cut_by_sync_count[sync_count]]
        if Path(LOG).read_bytes() != (self._synced / LOG).read_bytes():
            cuts.append(self._save_cut(shutil.copyfile, LOG))
        return cuts

    def _save_cut(self, copy, log):
        folder = Path(f"cut-{len(self.cuts)}")
        folder.mkdir()
        os.link(self._synced / DATABASE, folder / DATABASE)
        copy(log, folder / LOG)
        self.cuts.append({"folder": str(folder)})
        return self.cuts[-1]


class App:
    """Uses a queue, and notes everything that the queue acknowledges."""

    def __init__(self, store):
        self._store = store
        self._queue = Queue(store)
        self._queue.on_cancelled(self._note_outcome)

    def submit(self, input, task_type="measure", **options):
        task = self._queue.submit(task_type, input, **options)
        self._store.promise("submitted", task.id, len(input))
        return task

    def submit_many(self, inputs):
        tasks = self._queue.submit_many([("measure", input) for input in inputs])
        for task, input in zip(tasks, inputs, strict=True):
            self._store.promise("submitted", task.id, len(input))
        return tasks

    def submit_chain(self, length):
        previous = []
        for _ in range(length):
            previous = self.submit("link", depends_on=previous)

    def cancel(self, task):
        self._note_outcome(self._queue.cancel(task.id))

    def run_worker(self):
        worker = new_worker(self._queue)
        worker.on_success(self._note_outcome)
        worker.on_failed(self._note_outcome)
        worker.run(burst=True)

    def commit_group_with_conflict(self):
        """Commit a durable change together with a refused change and a non-durable change."""
        begun = self._store.clock.monotonic()
        changes = [
            Change("group/refused", b"", '"outdated"', begun=begun),
            Change("group/durable", b"", None, begun=begun),
            Change("group/not-durable", b"", None, is_durable=False, begun=begun),
        ]
        refusal, etag, _ = self._store.commit_many(changes)
        assert refusal == Conflict()
        self._store.promise("written", "group/durable", etag)

    def _note_outcome(self, task):
        self._store.promise("finished", task.id, outcome_of(task))


def outcome_of(task):
    return [task.status.value, task.output]


def record_cuts(*, fault=None, sqlite_version=None):
    """Run a mixed workload, and return its power cuts."""
    if sqlite_version:
        sqlite3.sqlite_version_info = tuple(sqlite_version)
    store = RecordingStore()
    store.skips_syncs = fault == "no commit is durable"
    app = App(store)

    single = app.submit("single")
    parts = app.submit_many(["a", "bb", "ccc"])
    app.submit("join", depends_on=[single, *parts])
    app.submit_chain(3)
    for _ in range(2):
        app.submit("unique", unique="key")
    unwanted = app.submit("unwanted")
    app.submit("cancelled with its dependency", depends_on=unwanted)
    app.cancel(unwanted)
    failing = app.submit("failing", "fail")
    app.submit("fallback", depends_on=failing, on_dependency_failure="run")
    app.commit_group_with_conflict()

    if fault == "no result is durable":
        store.skips_syncs = True
    app.run_worker()

    app.submit("after its dependency has finished", depends_on=single)
    app.submit("unique again", unique="key")
    # This fills the log, so that the last commits come after a checkpoint.
    large = app.submit(random.Random(0).randbytes(5 * MIB // 2).hex())
    app.submit("after the checkpoint", depends_on=large)
    app.run_worker()
    return store.cuts


def count_syncs_of_chain(*, length):
    """Submit and run a chain, and return how many syncs that took."""
    queue = Queue(SqliteStore(DATABASE))
    previous = []
    for _ in range(length):
        previous = queue.submit("measure", "link", depends_on=previous)
    new_worker(queue).run(burst=True)
    assert queue.get(previous.id).status == "completed"
    return count_syncs()


if __name__ == "__main__":
    workload = globals()[sys.argv[1]]
    json.dump(workload(**json.loads(sys.argv[2])), sys.stdout)
