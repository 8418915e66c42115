"""Finds the call, group or chord that an id from Celery stands for.

A call that was sent is found by its key. A group, or a step that hasn't been sent yet, has no task
of its own, so it takes a search for the tasks that mention it.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from attrs import define, evolve, field, frozen

from buquet.client.celery import canvas, states
from buquet.client.celery.canvas import Part, Step
from buquet.client.celery.states import State
from buquet.client.query.inspector import Inspector
from buquet.client.query.read_ahead import read_each
from buquet.client.query.selection import Selection
from buquet.core.calls import TRIGGER_PREFIX
from buquet.core.model import Task, TaskStatus, without_unread_payloads
from buquet.errors import DamagedObject
from buquet.ledger.ledger import Ledger
lazy from buquet.client.celery import by_name, calls, ids
lazy from buquet.client.celery.calls import as_dict, as_list, is_join, unpacked
lazy from buquet.client.celery.ids import Record

UNSUCCESSFUL = (TaskStatus.FAILED, TaskStatus.EXPIRED, TaskStatus.CANCELLED)


@frozen(kw_only=True)
class Call:
    """One call of a Celery app, which may not have been sent yet."""

    id: str
    task: Task | None = None
    """Its latest task, if it has been sent."""
    sender: Task | None = None
    """Otherwise the latest of the tasks that lead to it."""
    step: Step | None = None
    """The call as `sender` holds it."""
    state: State = field(factory=dict)
    """The state in its note."""
    is_revoked: bool = False
    """Whether it was revoked before it could be sent."""

    @property
    def calls(self) -> Sequence[Call]:
        """The call alone, so that it can be treated like a group."""
        return [self]

    @property
    def current_task(self) -> Task | None:
        """The task on which the call's outcome depends now."""
        return self.task or self.sender

    @property
    def is_open_chord(self) -> bool:
        """Whether the id is that of a chord whose join hasn't sent the body."""
        return bool(
            self.sender and is_join(self.sender) and canvas.chord_id_of(self.sender) == self.id
        )

    @property
    def own_task(self) -> Task | None:
        """The task that stands for the id: that of the call, a chord's join, or a beat trigger."""
        is_triggered = self.sender is not None and self.sender.id == self.id
        return self.task or (self.sender if self.is_open_chord or is_triggered else None)

    @property
    def status(self) -> TaskStatus | None:
        """The outcome or status of the call, or None if nothing is left of it."""
        if self.task:
            return self.task.outcome or self.task.status
        # After a replay of the sender, the noted failure no longer holds.
        if self.sender and not (self.sender.status.is_final or self.is_revoked):
            return TaskStatus.PENDING
        if noted := states.STATUS_BY_FINAL_STATE.get(self.state.get("status", "")):
            return noted
        outcome = self.sender.outcome if self.sender else None
        return outcome if outcome in UNSUCCESSFUL else None

    @property
    def text(self) -> str:
        """The call as `name(arguments)`, as far as that is known without reading a large input."""
        if self.task is None:
            return str(self.step or self.id)
        return summary(self.task)

    @property
    def error(self) -> str | None:
        """Why the call has ended without a result, if it has."""
        if self.status not in UNSUCCESSFUL:
            return None
        if self.task is None and self.state:
            return states.result_text(self.state)
        task = self.current_task
        return (states.revocation_of(task) or task.last_error) if task else None


def summary(task: Task) -> str:
    """Return a task's call as `name(arguments)`, without reading a large input."""
    task = without_unread_payloads(task)
    is_missing = task.input is None and (task.is_input_forgotten or "input" in task.apart)
    return f"{task.name}(…)" if is_missing else canvas.call_text(task)


@frozen(kw_only=True)
class Group:
    """A group of calls, or the header of a chord."""

    id: str
    calls: Sequence[Call]
    """The parts that were read."""
    total: int
    own_task: Task | None = None
    """The latest task of the chord's join, if this is a header."""
    is_whole: bool = True
    """False if the search for its parts was cut short."""

    @property
    def counts(self) -> Counter[TaskStatus | None]:
        """How many of `calls` have each status."""
        return Counter(part.status for part in self.calls)

    @property
    def is_exact(self) -> bool:
        """Whether all parts were read."""
        return self.is_whole and len(self.calls) == self.total

    @property
    def status(self) -> TaskStatus:
        """The status that needs the most attention among the parts."""
        ranked = (*UNSUCCESSFUL, TaskStatus.RUNNING, TaskStatus.PENDING)
        counts = self.counts
        rest = TaskStatus.COMPLETED if self.is_exact else TaskStatus.PENDING
        return next((status for status in ranked if counts[status]), rest)

    def parts_by_urgency(self) -> list[Call]:
        """Return the parts that have failed, then the unfinished parts, and then the others."""

        def rank(part: Call) -> tuple[bool, bool]:
            return part.status not in UNSUCCESSFUL, part.status is TaskStatus.COMPLETED

        return sorted(self.calls, key=rank)


@define
class _Mentions:
    """What a search has learned so far."""

    calls: dict[str, Call] = field(factory=dict)
    """The steps that were found, each with the sender that is closest to it."""
    joins: dict[str, Task] = field(factory=dict)
    """A join for each group that has one, by the group's id."""
    places: dict[str, dict[str, int]] = field(factory=dict)
    """The position of each part, by the ids of its group and of the part."""

    def add_step(self, step: Step, sender: Task) -> None:
        """Note a step, unless a later task leads to it too."""
        known = self.calls.get(step.id)
        if known is None or (known.sender and _closeness(sender) > _closeness(known.sender)):
            self.calls[step.id] = Call(id=step.id, step=step, sender=sender)

    def is_settled(self, celery_id: str) -> bool:
        """Return whether no further task can add anything about an id."""
        call = self.calls.get(celery_id)
        is_awaited = call and call.sender and not call.sender.status.is_final
        return bool(is_awaited) or celery_id in self.joins


def _closeness(sender: Task) -> tuple[bool, bool, object]:
    is_stuck = sender.outcome is not TaskStatus.COMPLETED
    return not sender.status.is_final, is_stuck, sender.created_at


@define
class CeleryLookup:
    """Looks up ids from Celery.

    Args:
        most_requests: the budget of a search. See `Inspector.tasks`.
        most_parts: how many parts of one group to read.
    """

    _inspector: Inspector
    _most_requests: float = math.inf
    _most_parts: float = math.inf
    is_truncated: bool = field(default=False, init=False)
    """Whether a search has run out of requests."""

    @property
    def _ledger(self) -> Ledger:
        return self._inspector.ledger

    def find(self, wanted_ids: Collection[str]) -> dict[str, Call | Group]:
        """Return what each known id stands for. All ids share one search."""
        direct = read_each(self._ledger.store, self._read_directly, wanted_ids)
        found = dict(zip(wanted_ids, direct, strict=True))
        others = {key for key, each in found.items() if _needs_search(each)}
        mentions = self._search_for(others) if others else _Mentions()
        for key in others:
            found[key] = self._from_mentions(key, mentions) or found[key]
        return {key: each for key, each in found.items() if each}

    def noted_state(self, task: Task) -> State:
        """Read the state that was stored for a call from outside it, or that was too large."""
        note = by_name.read_note(self._ledger, calls.id_of(task) or task.id)
        return states.state_in(note.get("state"))

    def join_before(self, task: Task) -> Task | None:
        """Read the join that has sent a call, if the call is the body of a chord."""
        join_id = canvas.join_id_for(calls.id_of(task) or task.id)
        return ids.read_join(self._ledger, join_id)

    def chord(self, join: Task) -> Group:
        """Read the parts of a join's chord, and the join's latest task."""
        join = ids.latest_join(self._ledger, join)
        group_id = canvas.header_id_of(join)
        parts = canvas.parts_of_join(join)
        added = as_dict(by_name.read_note(self._ledger, group_id).get("added"))
        parts += canvas.parts_in([unpacked(each).get("result") for each in added.values()])
        return evolve(self._group(group_id, parts, {}), own_task=join)

    def _read_directly(self, celery_id: str) -> Call | Group | None:
        record = ids.read(self._ledger, celery_id)
        if (trigger := record.task) and trigger.task_type.startswith(TRIGGER_PREFIX):
            if not trigger.status.is_final:
                return Call(id=celery_id, sender=trigger)
            if isinstance(trigger.output, str):  # the entry has its own id
                celery_id = trigger.output
                record = ids.read(self._ledger, celery_id)
        if record.task and is_join(record.task):
            return Call(id=celery_id, task=ids.latest_join(self._ledger, record.task))
        if saved := as_list(unpacked(record.note.get("group")).get("results")):
            return self._group(celery_id, canvas.parts_in([saved]), {})
        call = self._call(celery_id, record)
        if call.task is None and call.sender is None:
            call = evolve(call, task=record.task)  # it has been replaced, by something unknown
        return call if call.current_task or call.state else None

    def _call(self, celery_id: str, record: Record) -> Call:
        state = states.state_in(record.note.get("state"))
        call = Call(id=celery_id, state=state, is_revoked="revoked_until" in record.note)
        if record.task and not states.is_continued(record.task):
            return evolve(call, task=record.task)
        join = ids.read_join(self._ledger, canvas.join_id_for(celery_id))
        if join and join.outcome is not TaskStatus.COMPLETED:
            return _sent_by(call, join)
        return call

    def _group(self, group_id: str, parts: Sequence[Part], steps: Mapping[str, Call]) -> Group:
        def read(part: Part) -> Call:
            call = self._call(part.id, ids.read(self._ledger, part.id))
            if call.current_task:
                return call
            if part.id in steps:
                return evolve(call, sender=steps[part.id].sender, step=steps[part.id].step)
            for earlier_id in part.earlier_ids:
                earlier = self._call(earlier_id, ids.read(self._ledger, earlier_id))
                if earlier.current_task:
                    return _sent_by(call, earlier.current_task)
            return call

        first = parts[: int(min(len(parts), self._most_parts))]
        found = list(read_each(self._ledger.store, read, first))
        return Group(id=group_id, calls=found, total=len(parts))

    def _search_for(self, wanted_ids: set[str]) -> _Mentions:
        mentions = _Mentions()
        wanted = Selection(statuses=tuple(TaskStatus), celery_ids=wanted_ids)
        search = self._inspector.tasks(wanted, self._most_requests)
        for task in search:
            with suppress(DamagedObject):  # its large input has just been pruned
                self._note_mentions(task, wanted_ids, mentions)
            if all(map(mentions.is_settled, wanted_ids)):
                return mentions
        self.is_truncated |= search.is_truncated
        return mentions

    def _note_mentions(self, task: Task, wanted_ids: set[str], mentions: _Mentions) -> None:
        if is_join(task) and (group_id := canvas.header_id_of(task)) in wanted_ids:
            mentions.joins.setdefault(group_id, task)
        group_id, place = canvas.group_of(task) or ("", 0)
        if group_id in wanted_ids and group_id not in mentions.joins:
            join_id = canvas.join_id_of_part(task)
            is_first = group_id not in mentions.places
            mentions.places.setdefault(group_id, {})[calls.id_of(task) or task.id] = place
            # The join may be far down in the search, behind all the parts that have finished.
            if is_first and join_id and (join := ids.read_join(self._ledger, join_id)):
                mentions.joins[group_id] = join
        for step in canvas.later_steps(task):
            group_ids = wanted_ids.intersection(step.place_by_group) if step.id else ()
            for key in group_ids:
                mentions.places.setdefault(key, {})[step.id] = step.place_by_group[key]
            if group_ids or step.id in wanted_ids:
                mentions.add_step(step, task)

    def _from_mentions(self, celery_id: str, mentions: _Mentions) -> Call | Group | None:
        if join := mentions.joins.get(celery_id):
            return self.chord(join)
        if places := mentions.places.get(celery_id):
            parts = [Part(key) for key in sorted(places, key=places.__getitem__)]
            group = self._group(celery_id, parts, mentions.calls)
            return evolve(group, is_whole=not self.is_truncated)
        if celery_id not in mentions.calls:
            return None
        call = self._call(celery_id, ids.read(self._ledger, celery_id))  # it may be sent now
        unsent = mentions.calls[celery_id]
        return call if call.current_task else evolve(call, sender=unsent.sender, step=unsent.step)


def _needs_search(found: Call | Group | None) -> bool:
    if not isinstance(found, Call):
        return found is None
    return states.is_continued(found.task) if found.task else found.sender is None


def _sent_by(call: Call, sender: Task) -> Call:
    steps = (step for step in canvas.later_steps(sender) if step.id == call.id)
    return evolve(call, sender=sender, step=next(steps, None))
