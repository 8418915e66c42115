"""Faults of the protocol, planted one at a time: the simulation must find each of them.

A fault is planted in the text of a module before that is imported, so each needs a process of its
own.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from attrs import frozen


@frozen
class Mutation:
    """A fault: what stands in a module, and what is put there."""

    name: str
    module: str
    old: str
    new: str
    breaks: str
    """What the witness must say of it: the guarantee, and more where that is not enough."""
    within: int = 300
    """In how many seeds, from 0, it must be found."""
    family: str = "seed"
    """The family of plans that finds it."""


def plant(mutation: Mutation) -> None:
    """Have a module imported with the fault in it."""
    if f"buquet.{mutation.module}" in sys.modules:
        raise RuntimeError(f"buquet.{mutation.module} has been imported already.")
    sys.meta_path.insert(0, _Finder(mutation))


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, mutation: Mutation) -> None:
        self._mutation = mutation

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        if spec is not None and name == f"buquet.{self._mutation.module}":
            assert spec.origin is not None
            spec.loader = _Loader(name, spec.origin, self._mutation)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, mutation: Mutation) -> None:
        super().__init__(name, path)
        self._mutation = mutation

    def get_code(self, fullname: str) -> CodeType:
        return compile(mutated(self.path, self._mutation), self.path, "exec")


def mutated(path: Any, mutation: Mutation) -> str:
    """Return the text of a module with the fault in it.

    Raises:
        LookupError: if what is to be replaced does not stand there exactly once.
    """
    text = Path(path).read_text()
    count = text.count(mutation.old)
    if count != 1:
        raise LookupError(f"{mutation.name}: its text stands {count} times in {path}, not once.")
    return text.replace(mutation.old, mutation.new)


def _block(text: str, depth: int = 1) -> str:
    return textwrap.indent(textwrap.dedent(text).strip("\n"), depth * "    ") + "\n"


_STEPS = _block(
    """
    for key in change.add:
        _add_entry(store, key)
    if store.clock.monotonic() - change.begun > COMMIT_TIME_LIMIT:
        return Conflict()
    etag = store.put(change.key, change.body, if_match=change.if_match, if_absent=change.if_absent)
    if isinstance(etag, str) and change.drop:
        drop(change.drop)
    return etag
    """
)

MUTATIONS = (
    Mutation(
        "the index is written after the decision",
        "store.base",
        _STEPS,
        _block(
            """
            etag = store.put(
                change.key, change.body, if_match=change.if_match, if_absent=change.if_absent
            )
            for key in change.add:
                _add_entry(store, key)
            if isinstance(etag, str) and change.drop:
                drop(change.drop)
            return etag
            """
        ),
        breaks="index",
    ),
    Mutation(
        "tidied before the decision",
        "store.base",
        "    for key in change.add:\n        _add_entry(store, key)\n",
        "    for key in change.add:\n        _add_entry(store, key)\n    drop(change.drop)\n",
        breaks="index",
    ),
    Mutation(
        "a commit has no time limit",
        "store.base",
        "    if store.clock.monotonic() - change.begun > COMMIT_TIME_LIMIT:",
        "    if store.clock.monotonic() - change.begun > 10 * 3600:",
        breaks="index",
    ),
    Mutation(
        "the decision has no condition",
        "store.base",
        "if_match=change.if_match, if_absent=change.if_absent",
        "if_match=None, if_absent=False",
        breaks=r"(?:G\d|index)",
    ),
    Mutation(
        "the object of a batch is created on no condition",
        "store.base",
        "if_absent=change.if_absent",
        "if_absent=False",
        breaks=r"(?:G\d|index)",
    ),
    Mutation(
        "no count in the key",
        "core.index",
        "generation=batch.generation + 1,",
        "generation=1,",
        breaks="index",
        within=1000,
    ),
    Mutation(
        "no random tail in the key",
        "core.index",
        "generation=batch.generation + 1, tail=tail)",
        'generation=batch.generation + 1, tail="0")',
        breaks="index",
    ),
    Mutation(
        "the key that is wanted is dropped",
        "core.index",
        "    if before == after:\n        before = after = None\n",
        "",
        breaks="index",
    ),
    Mutation(
        "a move does not move the entry",
        "core.index",
        "if wake or not batch.unfinished or (",
        "if (",
        breaks="index",
    ),
    Mutation(
        "entries are looked for from the present minute on",
        "core.index",
        "WATERMARK_MINUTES = 6",
        "WATERMARK_MINUTES = 0",
        breaks="G2",
    ),
    Mutation(
        "an early entry is deleted at once",
        "ledger.reader",
        "if standing is Standing.EARLY and (is_young or entry.is_first):",
        "if False:",
        breaks="index",
    ),
    Mutation(
        "a first entry is tidied for want of an object",
        "ledger.reader",
        _block(
            """
            loaded = loaded or self.load(entry.batch_id)
            standing = index.standing(entry, loaded.batch if loaded else None)
            if standing is Standing.WANTED and loaded is not None:
                return loaded
            if standing is Standing.EARLY and (is_young or entry.is_first):
            """,
            depth=2,
        ),
        _block(
            """
            loaded = loaded or self._load_object(entry.batch_id)
            standing = index.standing(entry, loaded.batch if loaded else None)
            if standing is Standing.WANTED and loaded is not None:
                return loaded
            if standing is Standing.EARLY and is_young:
            """,
            depth=2,
        ),
        breaks="index",
    ),
    Mutation(
        "who finds neither object nor first entry does not look again",
        "ledger.reader",
        "return self._load_first(batch_id) or self._load_object(batch_id)",
        "return self._load_first(batch_id)",
        breaks="G2",
    ),
    Mutation(
        "a submit that was held up is not brought forward",
        "ledger.ledger",
        "                self._try_to_bring_forward(created)\n",
        "                pass\n",
        breaks="G2",
    ),
    Mutation(
        "a refused write is taken for a lost race",
        "ledger.compare_and_set",
        "        refusal = _unclear(answer, refusal, change.key)\n",
        "        if not isinstance(answer, (Conflict, StoreUnclear)):\n"
        "            return Lost(None)\n"
        "        refusal = _unclear(answer, refusal, change.key)\n",
        breaks=r"(?:G\d|index)",
    ),
    Mutation(
        "no look at the write ids after an unclear answer",
        "ledger.compare_and_set",
        "if current is not None and is_mine(current):",
        "if False:",
        breaks="G4",
    ),
    Mutation(
        "one write id is kept",
        "ledger.ledger",
        "KEPT_WRITES = 16",
        "KEPT_WRITES = 1",
        breaks="G4",
    ),
    Mutation(
        "an unclear submit is called a failed one",
        "ledger.ledger",
        "raise unclear_submit([task.id for task in batch.tasks], error) from error",
        "raise",
        breaks="G1",
    ),
    Mutation(
        "a writer that was held up does not write its entries once more",
        "ledger.ledger",
        "            self._add_again(change.add)\n",
        "            pass\n",
        breaks="G2",
    ),
    Mutation(
        "leases are judged by the local clock",
        "ledger.ledger",
        "        return transitions.settle(batch, facts, leases, why_late)\n",
        "        from attrs import evolve\n"
        "        local = evolve(facts, now=self.store.clock.now())\n"
        "        return transitions.settle(batch, local, leases)\n",
        breaks="G2",
    ),
    Mutation(
        "deadlines are judged by the middle of what the time may be",
        "ledger.reader",
        "            return self.store.latest()\n",
        "            return self.store.now()\n",
        breaks="G5",
    ),
    Mutation(
        "a lapsed claim is taken back without a look at its worker",
        "ledger.worker_records",
        "self._lease(worker, until, now) for worker",
        "EPOCH for worker",
        breaks="G3",
    ),
    Mutation(
        "a worker that was seen alive is not looked at again",
        "ledger.worker_records",
        "was_lapsed = max(until, claimed_until) <= seen_at",
        "was_lapsed = True",
        breaks="G3",
    ),
    Mutation(
        "a heartbeat is written on no condition",
        "ledger.worker_records",
        "put_if_unchanged(self._store, key, body, expected=etag, tries=self._tries)",
        "self._store.put(key, body)",
        breaks="G3",
    ),
    Mutation(
        "a result is taken under any lease",
        "worker.claim.edits",
        " and task.lease_id == claim.task.lease_id\n",
        "\n",
        breaks="G3",
    ),
    Mutation(
        "a batch is let go of while its tasks run",
        "worker.claim.claimed_batch",
        "if self._is_closed or self.is_writing or self._claims or self.outcomes:",
        "if self._is_closed or self.is_writing:",
        breaks="G2",
    ),
    Mutation(
        "a result that could not be written is dropped",
        "worker.claim.claimed_batch",
        "            self.outcomes[:0] = self._unwritten(outcomes)\n",
        "",
        breaks="G2",
    ),
    Mutation(
        "claims that nobody knows of are kept",
        "worker.claim.edits",
        "if is_orphan and task.lease_id else task",
        "if False else task",
        breaks="G2",
    ),
    Mutation(
        "claims are kept when a worker stops",
        "worker.claim.claims",
        "                held.add([released(claim)])\n",
        "                pass\n",
        breaks="G3",
    ),
    Mutation(
        "a worker goes on that was told to stop",
        "worker.run",
        "return stop.is_set() or self._has_done_enough",
        "return self._has_done_enough",
        breaks="G2",
    ),
    Mutation(
        "what was stored before submit_many broke off is not told",
        "client.submit.insert",
        "raise SubmitManyError(stored, unclear, total) from error",
        "raise SubmitManyError([], unclear, total) from error",
        breaks="G1",
        within=1000,
    ),
    Mutation(
        "what may be stored when submit_many breaks off is not told",
        "client.submit.insert",
        "            write.unclear = error.task_ids\n",
        "            pass\n",
        breaks="G1",
    ),
    Mutation(
        "the deadline is not looked at before the handler",
        "worker.execute.runner",
        "if task.is_expired_at(latest):",
        "if False:",
        breaks="G5",
    ),
    Mutation(
        "a retry that would come too late is made",
        "core.transitions",
        "    if task.is_expired_at(due):\n",
        "    if False:\n",
        breaks="G6",
    ),
    Mutation(
        "a lapsed claim is believed for an hour more",
        "core.index",
        "    own = task.lease_expires_at or task.updated_at\n",
        "    own = (task.lease_expires_at or task.updated_at) + timedelta(hours=1)\n",
        breaks="G2",
    ),
    Mutation(
        "attempts do not run out",
        "core.transitions",
        "if task.attempt > task.max_retries",
        "if False",
        breaks="G4",
    ),
    Mutation(
        "what has expired is not listed",
        "core.index",
        "INDEXED_STATUSES = (TaskStatus.FAILED, TaskStatus.CANCELLED, TaskStatus.EXPIRED)",
        "INDEXED_STATUSES = (TaskStatus.FAILED, TaskStatus.CANCELLED)",
        breaks="index",
    ),
    Mutation(
        "the key does not tell of deadlines",
        "core.index",
        "count=len(left),\n        expires=_first_deadline(deadlines),\n",
        "count=len(left),\n        expires=None,\n",
        breaks="index",
    ),
    Mutation(
        "what is put off lies five minutes too far ahead",
        "core.index",
        "    due = max(min(pending, default=now), now)\n",
        "    due = max(min(pending, default=now), now) + timedelta(minutes=5)\n",
        breaks="index",
    ),
    Mutation(
        "a parked entry stays where it is when a retry is due before it",
        "core.index",
        "    if split_minute(due) < (batch.due, batch.micros or 0):\n"
        "        return moved(new, due, tail)\n",
        "",
        breaks="index",
    ),
    Mutation(
        "who lists deletes what is being written",
        "client.query.ended",
        "        if not found and read_at - modified > STRAY_AGE:\n",
        "        if not found:\n",
        breaks="index",
    ),
    Mutation(
        "a poll that fails ends the worker",
        "worker.poller",
        '            logger.warning("A poll failed; trying again: %s", error)\n',
        "            raise\n",
        breaks="G2",
    ),
    Mutation(
        "a poll lists twice",
        "worker.poller",
        "        if looks_back:\n",
        "        self._ledger.store.list('')\n        if looks_back:\n",
        breaks="G7",
    ),
    Mutation(
        "each sweep reads every batch",
        "sweeper",
        "        if full:\n            self._reindex(report)\n",
        "        self._reindex(report)\n        if full:\n",
        breaks="G7",
    ),
    Mutation(
        "a sweep looks into nothing",
        "sweeper",
        "if full or (pending is None and self._is_worth_a_visit(found, place, now)):",
        "if full:",
        breaks="G6",
    ),
    Mutation(
        "strays are left",
        "ledger.reader",
        "if tidy:",
        "if False:",
        breaks="index",
    ),
    Mutation("clocks are taken not to drift", "clock", "DRIFT = 0.001", "DRIFT = 0.0", breaks="G5"),
    Mutation(
        "tasks come back in another order than they were given",
        "client.submit.insert",
        "sorted(stored, key=lambda pair: pair[0])",
        "sorted(stored, key=lambda pair: -pair[0])",
        breaks="G8",
    ),
    Mutation(
        "an attempt counts when it has ended",
        "core.transitions",
        "        attempt=task.attempt + 1,\n",
        "        attempt=task.attempt,\n",
        breaks="G4",
    ),
    Mutation(
        "a unique task is stored whatever there is under its key",
        "client.submit.unique",
        "    old = _standing(batch, key, facts.now)\n",
        "    old = None\n",
        breaks="unique",
    ),
    Mutation(
        "only the latest task with a key is kept",
        "client.submit.unique",
        "KEPT_TASKS = 10",
        "KEPT_TASKS = 2",
        breaks="G2",
    ),
    Mutation(
        "a follow-up does not wait",
        "core.model",
        "self.unfinished[:1] if FOLLOW_UP in self.requires else self.unfinished",
        "self.unfinished",
        breaks="unique",
    ),
    Mutation(
        "a debounced input is dropped if there is a follow-up",
        "client.submit.unique",
        "        old = _standing(batch, key, facts.now)\n",
        "        old = _standing(batch, key, facts.now)\n"
        "        if FOLLOW_UP in batch.requires:\n"
        "            found.append(ledger.payloads.fill(old))\n"
        "            return batch\n",
        breaks="unique",
    ),
    Mutation(
        "runs are noted before they are stored",
        "client.schedules.planner",
        "        stored = [self._store(schedule, each, now) for each in due]\n",
        "        noted = self._records.write(evolve(schedule, planned_until=due[-1]), saved.etag)\n"
        "        stored = [self._store(schedule, each, now) for each in due]\n"
        "        if noted is not None:\n"
        "            return sum(stored)\n",
        breaks="schedule",
    ),
    Mutation(
        "each planner has its own id for a run",
        "client.schedules.planner",
        "        absent = _absent(schedule, schedule.batch_id(due))\n",
        "        absent = _absent(schedule, keys.named_batch_id(self._ledger.digits(8)))\n",
        breaks="schedule",
    ),
    Mutation(
        "an old run is pruned as soon as it is noted",
        "client.schedules.planner",
        "            self._ledger.commit(current, current.batch, facts)\n",
        "            pass\n",
        breaks="schedule",
    ),
    Mutation(
        "an old run is pruned as soon as its schedule has changed",
        "client.schedules.planner",
        "            return evolve(cancelled)",
        "            return cancelled",
        breaks="schedule",
        within=1000,
    ),
    Mutation(
        "a change drops missed runs",
        "client.schedules.planner",
        "missed = new.inherited(old, now)",
        "missed = []",
        breaks="schedule",
    ),
    Mutation(
        "a missed run gets a new id",
        "client.schedules.planner",
        "evolve(new, changed_at=old.changed_at), due",
        "new, due",
        breaks="schedule",
    ),
    Mutation(
        "a change withdraws the missed runs it has stored",
        "client.schedules.planner",
        " if each not in kept",
        "",
        breaks="schedule",
    ),
    Mutation(
        "an overtaken planner cancels missed runs",
        "client.schedules.planner",
        "if current.is_enabled:",
        "if False:",
        breaks="schedule",
    ),
    Mutation(
        "a slow sweeper does not plan at its start",
        "sweeper",
        "if ahead > AHEAD:",
        "if False:",
        breaks="schedule",
    ),
    Mutation(
        "a new schedule ignores a slow sweeper",
        "client.schedules.planner",
        "now + timedelta(seconds=seconds)",
        "now + AHEAD",
        breaks="schedule",
    ),
    Mutation(
        "a pause is not obeyed",
        "worker.scheduler.scheduler",
        "if not self._paused:",
        "if True:",
        breaks="pause",
    ),
    Mutation(
        "a worker does not hear that a task type was resumed",
        "worker.heartbeat",
        "pauses_read(self.control.paused)",
        "pauses_read({*scheduler._paused, *self.control.paused})",
        breaks="G2",
    ),
    Mutation(
        "what has changed meanwhile is pruned",
        "client.prune",
        "store.delete_if(batch.key, batch.etag)",
        "store.delete([batch.key]) is None",
        breaks="G2",
        within=1000,
    ),
    Mutation(
        "what was archived a moment ago is pruned",
        "client.prune",
        "task.status.is_final and now - task.updated_at > self._older_than",
        "task.status.is_final",
        breaks="G2",
    ),
    Mutation(
        "the first entry of what is pruned stays",
        "client.prune",
        "store.delete([batch.first for batch in batches if batch.first])",
        "pass",
        breaks="G2",
    ),
    Mutation(
        "who has read a batch before its object may commit at any time",
        "ledger.ledger",
        "begun=min(facts.begun, old.begun),",
        "begun=facts.begun,",
        breaks="G2",
    ),
    Mutation(
        "what lists an ended task stays when that is gone",
        "client.prune",
        " walk(store, keys.ENDED),",
        "",
        breaks="index",
    ),
    Mutation(
        "large payloads are pruned though their task is there",
        "client.prune",
        "        return key not in wanted\n",
        "        return key.startswith(keys.PAYLOADS) or key not in wanted\n",
        breaks="G8",
    ),
    Mutation(
        "the shares of others are left to them",
        "worker.scheduler.ready_queue",
        "        if lane is LATE:\n",
        "        if lane is LATE or tier != OWN:\n",
        breaks="G2",
    ),
    Mutation(
        "what was cut off a lane is not listed again",
        "worker.scheduler.table",
        "0 if self.reads_left <= 0 else ",
        "",
        breaks="G2",
    ),
    Mutation(
        "a worker has a turn only if it is the first",
        "worker.scheduler.roster",
        "        return min(idle, busy)\n",
        "        return min(idle, busy) + 86400 * self.rank\n",
        breaks="G2",
    ),
    Mutation(
        "polls skip the keys of older formats",
        "worker.scheduler.scans",
        "if entry is None or entry.due >",
        "if entry is None or entry.micros is None or entry.due >",
        breaks="G2",
    ),
    Mutation(
        "a first entry is looked for in one format",
        "ledger.reader",
        "keys.first_prefixes(batch_id)",
        "keys.first_prefixes(batch_id)[:1]",
        breaks="G2",
    ),
    Mutation(
        "a batch gets flat keys when its entry moves",
        "core.index",
        "micros=micros if FLAT_KEYS in batch.requires else None",
        "micros=micros if batch.due or FLAT_KEYS in batch.requires else None",
        breaks="index",
    ),
    Mutation(
        "pruning takes a first entry for one of format 2",
        "core.index",
        "micros=first_micros(batch.id) if FLAT_KEYS in batch.requires else None",
        "micros=None",
        breaks="G2",
    ),
    Mutation(
        "a key has the end of its minute for its due time",
        "core.index",
        "    minute, micros = split_minute(due)\n",
        "    minute, micros = split_minute(due)\n"
        "    micros = 59_999_999 if batch.due else micros\n",
        breaks="index",
    ),
    Mutation(
        "a result that is refused once fails its attempt",
        "worker.claim.claimed_batch",
        "self._write_apart(outcomes, error, refusals + 1)",
        "self._write_apart(outcomes, error, 3)",
        breaks="result",
    ),
    Mutation(
        "a result is blamed although the store refuses its batch without it, too",
        "worker.claim.claimed_batch",
        "answer = yield self.loaded, self.batch, facts, {}",
        "answer = self.loaded",
        breaks="result",
    ),
)
