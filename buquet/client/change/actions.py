"""The table of bulk actions, which `Queue`, the command line and the dashboard share."""

from bisect import insort
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Unpack

from attrs import Factory, evolve, frozen

from buquet.client.change.resubmit import require_ended
from buquet.client.change.update import dependency_levels, packed_dependencies
from buquet.client.query.selection import Selection
from buquet.core import sequences, transitions
from buquet.core.index import INDEXED_STATUSES
from buquet.core.model import Task, TaskStatus
from buquet.core.transitions import Facts
from buquet.errors import InvalidOptions
from buquet.handlers import resolve
from buquet.handlers.options import CommonOptions, Deadline


@frozen(kw_only=True)
class Action:
    """An action on stored tasks, such as cancel or replay, and how to apply it."""

    done: str
    """The past participle for reports, such as `replayed`."""
    event: str = Factory(lambda self: self.done, takes_self=True)
    """The event that the action adds to a task's history."""
    meaning: str
    """A sentence that explains the action to operators."""
    transition: Callable[..., Task]
    """Changes one task, given the facts and the options."""
    options: Collection[str] = ()
    """The names of its options."""
    statuses: Collection[TaskStatus]
    """The statuses of the tasks that the action can change."""
    default_statuses: Collection[TaskStatus] = Factory(lambda self: self.statuses, takes_self=True)
    """The statuses that the action selects when the user's filters give no status."""
    selects_only_not_yet_due: bool = False
    """Whether selecting tasks for this action by filters skips those that are already due."""
    wakes_workers: bool = False
    """Whether the action makes tasks ready to run, so that workers must read their batch at
    once."""
    reruns_tasks: bool = False
    """Whether the action makes ended tasks run again. If so, it must be applied to a task's
    dependencies before the task itself."""
    ends_tasks: bool = False
    """Whether the action ends tasks. If so, it must be applied to a sequence from its last task to
    its first, or workers would start the tasks that it hasn't reached yet."""
    makes_copies: bool = False
    """Whether the action submits copies of the tasks. If so, `transition` changes nothing, and only
    checks that a task may be copied."""

    @property
    def accepts_new_deadline(self) -> bool:
        """Whether the tasks can be given a new deadline."""
        return "ttl" in self.options

    def select(
        self, wanted: Selection, search: Callable[[Selection], Iterable[Task]]
    ) -> Iterable[Task]:
        """Search for the tasks to change. If a limit cuts a sequence, take its proper end."""
        if wanted.limit is None or not self._heeds_order:
            return search(wanted)
        found = list(search(wanted))
        counts = Counter(task.order_key for task in found if task.order_key)
        if not counts or len(found) < wanted.limit:
            return found
        chosen: dict[str, list[Task]] = {key: [] for key in counts}
        for task in search(evolve(wanted, limit=None)):
            if task.order_key in chosen:
                insort(chosen[task.order_key], task, key=lambda each: self._turn(each.id))
                del chosen[task.order_key][counts[task.order_key] :]
        return [*(task for task in found if not task.order_key), *chain(*chosen.values())]

    def ids_in_order(self, tasks: Iterable[Task]) -> Iterator[str]:
        """Yield the tasks' ids in an order in which the caller may change a few at a time.

        If the action reruns tasks, dependencies come before their dependents.
        """
        needs: dict[str, str] = {}
        ordered_ids = []
        for task in tasks:
            if self.reruns_tasks and task.has_dependencies:
                needs[task.id] = packed_dependencies(task)
            elif self._heeds_order and task.order_key:
                ordered_ids.append(task.id)
            else:
                yield task.id
        yield from sorted(ordered_ids, key=self._turn)
        yield from chain.from_iterable(dependency_levels(needs))

    @property
    def _heeds_order(self) -> bool:
        return self.reruns_tasks or self.ends_tasks

    def _turn(self, task_id: str) -> tuple[int, int]:
        """Return a value that sorts a sequence's tasks in the order in which to change them."""
        batch_number, task_number = sequences.position(task_id)
        return (-batch_number, -task_number) if self.ends_tasks else (batch_number, task_number)


def _replay(task: Task, facts: Facts, **deadline: Unpack[Deadline]) -> Task:
    return transitions.replay(task, facts, expires_at=resolve.deadline(deadline, facts.now))


_FINAL_STATUSES = transitions.ALLOWED["archive"]

ACTIONS: Mapping[str, Action] = {
    "cancel": Action(
        done="cancelled",
        meaning="Pending tasks never run. Running ones are asked to stop.",
        transition=transitions.cancel,
        options=("reason",),
        statuses=(TaskStatus.PENDING, TaskStatus.RUNNING),
        ends_tasks=True,
    ),
    "expire": Action(
        done="expired",
        meaning="Pending tasks never run, as if their deadlines had passed.",
        transition=transitions.mark_expired,
        statuses=(TaskStatus.PENDING,),
        ends_tasks=True,
    ),
    "run_now": Action(
        done="expedited",
        event="brought forward",
        meaning="Tasks that are scheduled or wait for a retry become due now.",
        transition=transitions.run_now,
        statuses=(TaskStatus.PENDING,),
        selects_only_not_yet_due=True,
        wakes_workers=True,
    ),
    "replay": Action(
        done="replayed",
        meaning="Tasks run again, under the same ids.",
        transition=_replay,
        options=(*Deadline.__annotations__, "dependents"),
        statuses=transitions.ALLOWED["replay"],
        reruns_tasks=True,
        wakes_workers=True,
    ),
    "resubmit": Action(
        done="resubmitted",
        event="archived",
        meaning="Copies run, as new tasks.",
        transition=require_ended,
        options=(*CommonOptions.__annotations__, "archive"),
        statuses=_FINAL_STATUSES,
        default_statuses=INDEXED_STATUSES,
        reruns_tasks=True,
        makes_copies=True,
    ),
    "archive": Action(
        done="archived",
        meaning="Tasks are removed from the failed, cancelled and expired lists.",
        transition=transitions.archive,
        statuses=_FINAL_STATUSES - {TaskStatus.ARCHIVED},
        default_statuses=INDEXED_STATUSES,
    ),
}


def action_named(name: str, options: Collection[str] = ()) -> Action:
    """Look up an action, and check that it takes these options."""
    if name not in ACTIONS:
        raise InvalidOptions(f"Unknown action {name!r}. Valid actions: {', '.join(ACTIONS)}.")
    action = ACTIONS[name]
    if unknown := set(options).difference(action.options):
        names = ", ".join(sorted(action.options)) or "none"
        raise TypeError(f"Unknown option {min(unknown)!r}. Valid options: {names}.")
    return action
