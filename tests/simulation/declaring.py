"""Plans in which producers leave options to the functions, and the rule `options`."""

from datetime import timedelta
from random import Random

from attrs import evolve

from tests.simulation import plan

TTL = 15
OPTIONS = {"max_retries": 1, "ttl_seconds": TTL, "forget_input": "ended"}


def make(seed):
    """Draw a plan of the main family, whose handlers declare what most submits leave out."""
    chance = Random(f"options {seed}")
    base = plan.make(seed)

    def declaring(actor):
        acts = [evolve(act, by_name=chance.random() < 0.7) for act in actor.acts]
        return evolve(actor, acts=tuple(acts), declares=True, has_code=False, is_old=False)

    return evolve(base, actors=tuple(map(declaring, base.actors)))


def marks(act):
    """Return the fields with which an input tells the witness what its submit has chosen."""
    return {"by_name": {"ttl": act.ttl}} if act.by_name else {}


def problem_with(task):
    """Say what is wrong with the options of a task that has just been claimed, if anything."""
    chosen = task.input.get("by_name")
    if not chosen or task.history[-1].event != "claimed":
        return None
    if (task.max_retries, task.forget_input) != (OPTIONS["max_retries"], "ended"):
        return f"runs with max_retries={task.max_retries} and forget_input={task.forget_input}"
    events = {revision.event for revision in task.history}
    if events <= {"created", "options applied", "claimed"}:
        ttl = task.expires_at and task.expires_at - task.available_at
        if chosen["ttl"] is None and ttl != timedelta(seconds=TTL):
            return f"runs with a ttl of {ttl}"
    return None
