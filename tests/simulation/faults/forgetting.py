"""Planted faults of `forget_input`."""

from attrs import evolve

from buquet.client.submit import unique
from buquet.core import forgetting, transitions
from buquet.core.commit import Commit
from buquet.core.model import FORGET_INPUT, changed
from buquet.ledger import ledger
from tests.simulation.faults.planting import Catalog, returns

catalog = Catalog("forget")
add, wrap = catalog.add, catalog.wrap

add("forget", "a large input stays", forgetting.payload_keys_to_drop, returns(()))


@wrap("forget", "only a worker's result forgets", forgetting._without_input)
def _(without_input, task, remains_of):
    return without_input(task, remains_of) if task.completed_at else task


@wrap("forget", "the end of a task forgets for its whole batch", forgetting.without_inputs)
def _(without_inputs, batch, task_ids, remains_of):
    return without_inputs(batch, task_ids and {task.id for task in batch.tasks}, remains_of)


@wrap("forget", "a task is replayed without its input", transitions.replay)
def _(replay, task, *rest, **options):
    replayed = replay(changed(task, forget_input=None), *rest, **options)
    return changed(replayed, forget_input=task.forget_input)


@wrap("forget", "a key's batch stays open to older processes", unique._with_tasks)
def _(with_tasks, *arguments):
    batch = with_tasks(*arguments)
    return changed(batch, requires=tuple(name for name in batch.requires if name != FORGET_INPUT))


@wrap("forget", "hooks get the task as it is stored", ledger._forgetting_inputs)
def _(forgetting_inputs, old, given, remains_of):
    commit = forgetting_inputs(old, given, remains_of)
    return evolve(commit, revisions=Commit.of(old, commit.new, commit.at).revisions)
