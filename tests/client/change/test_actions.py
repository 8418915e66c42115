"""`Queue.change_many`, for every row of the table of actions."""

import pytest

from buquet import InvalidOptions, TaskStatus, connect
from buquet.client.change.actions import ACTIONS

AFTER = {
    "cancel": "cancelled",
    "expire": "expired",
    "run_now": "pending",
    "replay": "pending",
    "resubmit": "pending",
    "archive": "archived",
}


@pytest.mark.parametrize("name", ACTIONS)
def test_an_action_changes_tasks_unless_it_is_a_dry_run(name: str) -> None:
    queue = connect("memory:")
    task = queue.submit("mail")
    if TaskStatus.PENDING not in ACTIONS[name].statuses:
        task = queue.cancel(task.id)

    assert len(queue.change_many(name, [task.id], dry_run=True).changed) == 1
    assert list(queue.list()) == [task]

    (changed,) = queue.change_many(name, [task.id]).changed

    assert queue.get(changed.id).status == AFTER[name]
    assert (changed.id != task.id) == (name == "resubmit")


def test_an_unknown_action_or_option_is_refused() -> None:
    queue = connect("memory:")

    with pytest.raises(InvalidOptions, match="Valid actions: cancel, expire"):
        queue.change_many("delete", [])
    with pytest.raises(TypeError, match="Unknown option 'ttl'"):
        queue.change_many("cancel", [], ttl=0)
