"""Reads Celery's states from stored tasks, and words them for people.

A *state* is a dict in Celery's format, with its time in epoch seconds as `at`. It is a task's
output, the data of its progress, or part of a note.
"""

from typing import Any

from buquet.core.model import Task, TaskStatus, without_unread_payloads
from buquet.core.records import Progress
lazy from buquet.client.celery import calls
lazy from buquet.client.celery.calls import as_dict, as_list, unpacked, value_text

State = dict[str, Any]

REVOKED = "REVOKED"
STATUS_BY_FINAL_STATE = {
    "SUCCESS": TaskStatus.COMPLETED,
    "FAILURE": TaskStatus.FAILED,
    REVOKED: TaskStatus.CANCELLED,
}

REVOKE_REASON = "revoked"
"""The reason with which Celery's `revoke` cancels a task."""

CONTINUED_KEY = "is_continued"
"""Marks the output of a task that has passed its id on: to a replacement, a retry or a join."""

HAS_DIED = "Its process has died"
"""Begins the error of a call that a worker has failed instead of running it again."""


def state_in(stored: Any) -> State:
    """Return a stored state, or an empty one for any other value."""
    state = unpacked(stored)
    is_state = isinstance(state.get("status"), str) and isinstance(state.get("at"), int | float)
    return state if is_state else {}


def is_continued(task: Task) -> bool:
    """Return whether a call has completed only by passing its id on to another task."""
    output = without_unread_payloads(task).output
    return calls.id_of(task) is not None and CONTINUED_KEY in as_dict(output)


def revoked_state(reason: str) -> State:
    """Return the state of a revoked call, without its times."""
    error = {
        "exc_type": "TaskRevokedError",
        "exc_message": [reason],
        "exc_module": "celery.exceptions",
    }
    return {"status": REVOKED, "result": error, "children": []}


def revocation_of(task: Task) -> str | None:
    """Return Celery's word for why a task was revoked, or None if it wasn't."""
    if task.outcome is TaskStatus.EXPIRED:
        return "expired"
    if task.outcome is TaskStatus.CANCELLED:
        return "terminated" if has_reported(task, REVOKED) else "revoked"
    return None


def is_stopped_by_operator(task: Task) -> bool:
    """Return whether anything but Celery's `revoke` has asked a running call to stop.

    As on Celery, a call that outlasts a `revoke` still sends its next step.
    """
    requests = [each for each in task.history if each.event == "cancel requested"]
    is_revoke = bool(requests) and requests[-1].details.get("reason") == REVOKE_REASON
    return task.cancel_requested and not is_revoke


def has_reported(task: Task, status: str) -> bool:
    """Return whether the last attempt's final report of progress has this state as its text."""
    report = task.last_progress
    if report is None or task.started_at is None:
        return False
    return report.text == status and report.at >= task.started_at


def result_text(state: State) -> str:
    """Return a state's return value, exception or `meta`."""
    result = state.get("result")
    if not (isinstance(result, dict) and {"exc_type", "exc_message"} <= result.keys()):
        return value_text(result)
    details = as_list(result["exc_message"]) or [result["exc_message"]]
    words = [each if isinstance(each, str) else value_text(each) for each in details if each != []]
    return f"{result['exc_type']}: {', '.join(words)}".removesuffix(": ")


def state_text(state: State) -> str:
    """Return a state's name, and its `meta` if it has any."""
    has_meta = state.get("result") is not None
    return f"{state['status']} {result_text(state)}" if has_meta else str(state["status"])


def text_of_progress(progress: Progress) -> str | None:
    """Return the state that a report of progress holds, or None for an ordinary report."""
    state = state_in(progress.data)
    return state_text(state) if state and state["status"] == progress.text else None


def attempt_text(task: Task, number: int) -> str:
    """Return `2` and not `2 of 4`, since a call's task has spare attempts for killed workers."""
    has_only_failed_it = str(task.last_error).startswith(f"WorkerLostError: {HAS_DIED}")
    return str(number - 1 if has_only_failed_it else number)


def current_state(task: Task, progress: Progress | None, noted: State) -> str | None:
    """Return the latest state of an unfinished call, such as one from `update_state`."""
    reported = state_in(progress.data) if progress else {}
    unfinished = [each for each in (reported, noted) if each and not _is_final(each)]
    if task.status.is_final or not unfinished:
        return None
    return state_text(max(unfinished, key=lambda state: state["at"]))


def _is_final(state: State) -> bool:
    return state["status"] in STATUS_BY_FINAL_STATE


def outcome_text(task: Task) -> str | None:
    """Return a completed call's return value, or its last state. None if the queue has neither."""
    state = state_in(task.output)
    if not state:
        return None
    return result_text(state) if state["status"] == "SUCCESS" else state_text(state)


def cancel_reason(task: Task) -> str:
    """Return why a call was cancelled, and whether its process was terminated."""
    if revocation_of(task) == "terminated":
        return f"{task.cancel_reason or 'revoked'}, and terminated while it was running"
    return task.cancel_reason
