"""Bulk actions in a real browser, wherever the dashboard's pages are."""

from attrs import frozen

from buquet import Queue
from tests.support.chromium import Chromium


@frozen
class _Operator:
    window: Chromium
    queue: Queue
    tasks_url: str

    def versions(self) -> dict[str, int]:
        return {task.id: task.version for task in self.queue.list(task_type="bulk")}

    def ask(self, action: str, status: str, count: int) -> None:
        self.window.open(f"{self.tasks_url}?type=bulk&status={status}")
        self.window.click("all that match the filters")
        self.window.click(action)
        assert f"{action} {count} tasks?" in self.window.text

    def confirm(self, action: str, count: int, done: str, others: list[str]) -> None:
        self.window.click(f"{action} {count} tasks")
        text = self.window.text
        assert f"{count - len(others)} tasks {done}" in text
        assert [task_id for task_id in others if task_id not in text] == []
        assert (f"not {done}" in text) == bool(others)

    def reload(self) -> None:
        before = self.versions()
        self.window.reload()
        assert self.versions() == before


def check_bulk_actions(window: Chromium, queue: Queue, tasks_url: str) -> None:
    """Change tasks while confirmations are open, and reload each result."""
    operator = _Operator(window, queue, tasks_url)
    ids = [task.id for task in queue.submit_many([("bulk", n, {"delay": 3600}) for n in range(30)])]

    operator.ask("Cancel", "pending", 30)
    queue.change_many("run_now", ids[:5])
    queue.change_many("expire", ids[5:27])
    latecomer = queue.submit("bulk")
    operator.confirm("Cancel", 30, "cancelled", ids[5:27])
    operator.reload()
    assert queue.get(latecomer.id).status == "pending"

    # The replayed task matches again by the time of the reload.
    operator.ask("Archive", "cancelled", 8)
    queue.replay(ids[0])
    operator.confirm("Archive", 8, "archived", ids[:1])
    queue.cancel(ids[0])
    operator.reload()

    for status, count in (("expired", 22), ("archived", 29)):
        known = len(operator.versions())
        operator.ask("Resubmit", status, count)
        operator.confirm("Resubmit", count, "resubmitted", [])
        operator.reload()
        assert len(operator.versions()) == known + count

    queue.cancel_many(task_type="bulk", status="pending")
    operator.ask("Replay", "cancelled", 53)
    operator.confirm("Replay", 53, "replayed", [])
    queue.cancel_many(task_type="bulk", status="pending")
    operator.reload()
