"""Plans in which tasks have `forget_input`, and the rule `forget`."""

from random import Random

from attrs import evolve

from buquet.core import keys
from tests.simulation import feature_plans, plan


def make(seed):
    """Draw a plan of another family, and let most of its submits ask to forget."""
    chance = Random(f"forget {seed}")
    base = chance.choice([plan.make, feature_plans.make])(seed)

    def forgetting(actor):
        choices = ["ended", "ended", "completed", None]
        acts = [evolve(act, forget=chance.choice(choices)) for act in actor.acts]
        return evolve(actor, acts=tuple(acts), is_old=False)  # format 2 has no `requires`

    actors = tuple(map(forgetting, base.actors))
    # A prune takes the payload of a submit that is suspended for a day for an orphan.
    is_held_for_a_day = any(fate.seconds > plan.A_DAY for fate in base.fates)
    large = base.large if is_held_for_a_day else chance.choice([base.large, 20])
    return evolve(base, actors=actors, large=large)


def is_forgotten(task):
    """Whether a task should have no input, without the code that decides it."""
    statuses = {revision.status for revision in task.history}
    ends = {"completed": {"completed"}, "ended": {"completed", "failed", "expired", "cancelled"}}
    return task.status.is_final and bool(statuses & ends.get(task.forget_input, set()))


def problem_with(old, new, batch, dropped_keys):
    """Say what a write has done wrong to a task's input; None if all is right."""
    if new.forget_input and "forget-input" not in batch.requires:
        return "can be ended by an older process"
    if is_forgotten(new) != (new.input is None):
        return f"is {new.status}, and has the input {new.input}"
    mark = old and old.forget_input and old.apart.get("input")
    is_unused = mark and mark != new.apart.get("input")
    if is_unused and keys.payload_key(old.id, "input", mark) not in dropped_keys:
        return "has left its large input behind"
    return None
