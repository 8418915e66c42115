"""Unique submits: only one task per key is unfinished at a time, apart from its follow-up.

The key determines the id of the batch. So the batch itself is the lock, and nothing has to be kept
in step with it: whoever commits first has stored the task, and the others find it.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from operator import itemgetter
from typing import Any

from attrs import evolve, frozen

from buquet.client.submit import build, resolve
from buquet.client.submit.build import Item
from buquet.client.submit.marks import Marked, mark
from buquet.client.submit.options import OnConflict
from buquet.core import id_runs, index, keys, payload, transitions
from buquet.core.model import (
    DEPENDENCIES,
    FLAT_KEYS,
    FOLLOW_UP,
    TASK_NUMBERS,
    Batch,
    Task,
    TaskStatus,
    changed,
)
from buquet.core.transitions import Facts
from buquet.errors import InvalidOptions, StoreUnclear, SubmitUnclear, UniqueConflict
from buquet.ledger.ledger import Ledger

KEPT_TASKS = 10
"""How many of the latest tasks with a key are kept."""

REMEMBERED = timedelta(days=1)
"""How long an idempotency key stays reserved after its task has ended, by default."""


@frozen
class Key:
    """What makes a task unique."""

    name: str
    scope: str
    """Where it is unique: by default, among the tasks of its type."""
    remembered_for: timedelta
    """How long the key stays reserved after the task has ended."""
    on_conflict: OnConflict

    @property
    def batch_id(self) -> str:
        """The id of the batch that holds all tasks with this key."""
        return keys.named_batch_id("unique", self.scope, self.name)


def store(ledger: Ledger, item: Item, marked: Marked | None = None) -> Task:
    """Store a task, unless there is one with its key: then return that one.

    Raises:
        UniqueConflict: if the other one has a different input, and no option says what to do.
        SubmitUnclear: if it is unclear whether it is stored.
        StoreError: if it is not stored.
    """
    given, item = item, _under_name_in_use(ledger, item)
    key = _key_in_use(ledger, item)
    if marked and key != key_of(given):  # the marks name another batch
        marked = mark(ledger, [(key.batch_id, item.needs)])
    return _store_under(ledger, key, item, marked)


def _store_under(ledger: Ledger, key: Key, item: Item, marked: Marked | None) -> Task:
    found: list[Task] = []

    def edit(batch: Batch, facts: Facts) -> Batch:
        found.clear()
        if marked:
            marked.require_fresh(facts)
        terms = resolve.terms(item.options, facts.now)
        old = _standing(batch, key, facts.now)
        if old is not None and _needs_follow_up(old, item, key):
            batch, old = changed(batch, requires=(*batch.requires, FOLLOW_UP)), None
        if old is None:
            new = build.task(_next_id(batch), item, terms, facts)
            found[:] = [changed(new, remembered_seconds=key.remembered_for.total_seconds())]
            batch = _trimmed(ledger, batch, facts.now)
            return _with_tasks(batch, (*batch.tasks, found[0]), item, facts)
        if _is_to_be_replaced(old, item, key):
            own = {**vars(terms), "remembered_seconds": key.remembered_for.total_seconds()}
            new = transitions.replace(old, facts, input=item.input, **own)
            found[:] = [changed(new, is_duplicate=True)]
            tasks = tuple(new if each is old else each for each in batch.tasks)
            return _with_tasks(batch, tasks, item, facts)
        old = ledger.payloads.fill(old)
        if _is_in_conflict(old, item, key):
            status = old.status if old.task_type == item.task_type else None
            raise UniqueConflict(key.name, old.id, old.task_type, status)
        _require_same_dependencies(old, item, key)
        found[:] = [changed(old, is_duplicate=True)]
        return batch

    absent = index.new_batch(key.batch_id, item.task_type)
    try:
        ledger.change(key.batch_id, edit, absent=absent)
    except StoreUnclear as error:
        if not found:  # the submit was refused; unclear is what `change` repaired on the way
            raise
        raise SubmitUnclear([task.id for task in found], str(error)) from error
    return found[0]


_KEY = "A key must be a string, or True for the input itself"


def key_of(item: Item) -> Key:
    """Return the key under which an item is submitted.

    Raises:
        InvalidOptions: if it is not valid, or an option contradicts another.
    """
    if len(item.keys) > 1:
        raise InvalidOptions("Pass unique or idempotency_key, not both.")
    ((option, name),) = item.keys.items()
    if option == "unique" and name is True:
        name = _call(item.input, item)
    given = item.options
    scope = given.get("idempotency_scope")
    key = Key(
        name=_text(name, _KEY if option == "unique" else "idempotency_key must be a string"),
        scope=item.task_type
        if scope is None
        else _text(scope, "idempotency_scope must be a string"),
        remembered_for=_remembered_for(given, REMEMBERED if option != "unique" else timedelta(0)),
        on_conflict=_on_conflict(given.get("on_conflict")),
    )
    if key.on_conflict is OnConflict.DEBOUNCE and key.remembered_for:
        raise InvalidOptions(
            "on_conflict='debounce' can't run the last input if the key stays reserved after its "
            "task. Use unique without unique_for, and delay to space out the runs."
        )
    return key


def _call(input: Any, item: Item) -> str:
    """Write an input so that equal calls read the same: without arguments that are defaults."""
    defaults = {name: payload.canonical(each) for name, each in item.default_arguments.items()}
    if defaults and isinstance(input, dict):
        input = {
            name: each
            for name, each in input.items()
            if defaults.get(name) != payload.canonical(each)
        }
    return payload.canonical(input)


def _key_in_use(ledger: Ledger, item: Item) -> Key:
    """Return the key of an item, or another spelling of it that is reserved.

    Version 0.1, and processes that lack the function, leave default arguments in the key. Each
    spelling costs a read, so only two are tried: that of this call, and that with all defaults.
    """
    key = key_of(item)
    if item.default_arguments and item.keys.get("unique") is True and isinstance(item.input, dict):
        spellings = map(payload.canonical, (item.input, {**item.default_arguments, **item.input}))
        for name in sorted(set(spellings) - {key.name}):
            other = evolve(key, name=name)
            if _holder(ledger, other):
                return other
    return key


def _under_name_in_use(ledger: Ledger, item: Item) -> Item:
    """Return an item under a former name of its type, if a task of that name has its key."""
    for alias in item.aliases:
        former = evolve(item, task_type=alias)
        holder = _holder(ledger, _key_in_use(ledger, former))
        if holder and holder.task_type == alias:
            return former
    return item


def _holder(ledger: Ledger, key: Key) -> Task | None:
    loaded = ledger.load(key.batch_id)
    if not loaded:
        return None
    facts = ledger.facts()
    return _standing(ledger.settle(loaded.batch, facts), key, facts.now)


def _text(value: Any, demand: str) -> str:
    if not isinstance(value, str) or not value:
        raise InvalidOptions(f"{demand}, not {value!r}.")
    return value


def _remembered_for(given: Any, default: timedelta) -> timedelta:
    span = next(
        (given[name] for name in ("unique_for", "idempotency_ttl") if given.get(name) is not None),
        default,
    )
    return resolve.span(span, "unique_for")


def _on_conflict(given: Any) -> OnConflict:
    try:
        return OnConflict(given or OnConflict.RAISE)
    except ValueError:
        known = ", ".join(map(repr, map(str, OnConflict)))
        raise InvalidOptions(f"on_conflict must be one of {known}, not {given!r}.") from None


def _standing(batch: Batch, key: Key, now: datetime) -> Task | None:
    """Return the task for which the key is reserved."""
    if batch.unfinished:
        return batch.unfinished[-1]
    ended = [(task.ended_at, task) for task in batch.tasks if task.ended_at]
    if not ended:
        return None
    ended_at, latest = max(ended, key=itemgetter(0))  # it may be a replay
    remembered_for = max(key.remembered_for.total_seconds(), latest.remembered_seconds)
    return latest if (now - ended_at).total_seconds() < remembered_for else None


def _is_to_be_replaced(old: Task, item: Item, key: Key) -> bool:
    is_pending = old.status is TaskStatus.PENDING and old.task_type == item.task_type
    return is_pending and key.on_conflict in (OnConflict.REPLACE, OnConflict.DEBOUNCE)


def _needs_follow_up(old: Task, item: Item, key: Key) -> bool:
    is_running = old.status is TaskStatus.RUNNING and old.task_type == item.task_type
    return is_running and key.on_conflict is OnConflict.DEBOUNCE


def _trimmed(ledger: Ledger, batch: Batch, now: datetime) -> Batch:
    """Keep the latest tasks beside a new one, and those that are running or that others need."""
    gone = {task.id for task in batch.tasks[: 1 - KEPT_TASKS] if task.status.is_final}
    marked = [(each, set(id_runs.unpack(each.tasks))) for each in batch.marks]
    for each, ids in marked:
        if ids & gone and ledger.dependencies.is_in_force(each, now):
            gone -= ids
    return changed(
        batch,
        tasks=tuple(task for task in batch.tasks if task.id not in gone),
        marks=tuple(each for each, ids in marked if not ids & gone),
    )


def _is_in_conflict(old: Task, item: Item, key: Key) -> bool:
    if old.task_type != item.task_type:
        return True
    is_same = _call(item.input, item) == _call(old.input, item)
    return not is_same and key.on_conflict is not OnConflict.RETURN


def _require_same_dependencies(old: Task, item: Item, key: Key) -> None:
    # An idempotency key is exempt: a handler that runs again may submit its parts under new ids.
    if "unique" not in item.keys or key.on_conflict is OnConflict.RETURN:
        return
    if set(id_runs.unpack(item.needs)) != set(old.depends_on):
        raise UniqueConflict(
            key.name, old.id, old.task_type, old.status, has_other_dependencies=True
        )


def _next_id(batch: Batch) -> str:
    """Return an id that no other task of the batch has, or recently had."""
    if not batch.tasks:
        return keys.task_id(batch.id, 0)
    return keys.task_id(batch.id, (keys.task_number(batch.tasks[-1].id) + 1) % TASK_NUMBERS)


def _with_tasks(batch: Batch, tasks: tuple[Task, ...], item: Item, facts: Facts) -> Batch:
    if item.needs or item.limit:  # version 0.1 would ignore either, so it must refuse the batch
        features = (FLAT_KEYS, DEPENDENCIES) if item.needs else (FLAT_KEYS,)
        batch = changed(batch, requires=tuple(dict.fromkeys((*batch.requires, *features))))
    if FLAT_KEYS in batch.requires:
        batch = changed(batch, labels=item.labels)
    return index.with_tasks(batch, tasks, facts.now, facts.tail, wake=True)
