"""Submitting a task when a transaction is committed."""

from __future__ import annotations

import logging
from uuid import uuid4

from attrs import evolve
from django.db import transaction

from buquet.client.intake import NewTask
from buquet.client.submit import resolve, unique
from buquet.client.submit.options import SubmitOptions
from buquet.clock import EPOCH
from buquet.contrib.django.outbox import commit, table
from buquet.contrib.django.site import DEFAULT, get_queue, tasks, usable_backends
from buquet.core import keys
from buquet.core.calls import is_call
from buquet.errors import InvalidOptions, UniqueConflict, UnknownDependency

logger = logging.getLogger(__name__)


def submit_on_commit(task: NewTask, *, using: str | None = None) -> str | None:
    """Submit a task once the transaction is committed, or at once if there is none.

    It is checked now. A task that is refused after the commit, such as one whose dependency was
    rolled back, is logged.

    With the app `buquet.contrib.django.outbox`, it is saved in the transaction, so that no crash or
    outage loses it, and its delay and deadline count from now. Without the app they count from the
    commit, and an error of the store is raised where the transaction ends, with its data saved.

    Args:
        task: what to submit: `send_welcome.prepare(user_id=12)`, or a task type, an input and
            perhaps options.
        using: the database whose transaction is meant; the default one unless given.

    Returns:
        The id that the task will have; None if it has a key, which may lead to another task.

    Raises:
        TypeError: if this is no such tuple.
        InvalidOptions: if an option is not valid.
        InvalidPayload: if the input is not JSON, or against its schema.
    """
    if not isinstance(task, tuple):
        raise TypeError(
            f"submit_on_commit takes what prepare returns, not {task!r}. "
            "Write submit_on_commit(send_welcome.prepare(user_id=12))."
        )
    task_type, input, *rest = task
    is_django = is_call(task_type, input)
    backend = input["backend"] if is_django else DEFAULT
    queue = get_queue(backend) if is_django else tasks.queue
    own, handler = rest[0] if rest else SubmitOptions(), queue.intake.handler(task_type, input)
    # Without the site's defaults: a key for all of its tasks gives way to the one below.
    item = queue.intake.item(
        task_type, input, resolve.merged(handler.defaults if handler else {}, own)
    )
    options = queue.intake.options(task_type, input, own)
    resolve.terms(options, EPOCH)
    if "depends_on" in options:  # the caller may add to its list before the commit
        options = options | {"depends_on": resolve.needs(options["depends_on"])}
    if not (has_own_key := item.is_unique):
        # The key decides the id, and no other task has it: not under a former name either.
        options = resolve.merged(
            options, {"unique": uuid4().hex, "idempotency_scope": table.OWN_SCOPE}
        )
    item = evolve(item, options=options.copy())
    key = unique.key_of(item)
    task_id = None if has_own_key else keys.task_id(key.batch_id, 0)
    connection = transaction.get_connection(using)
    is_later = connection.in_atomic_block
    # Tests may have put another kind of backend in the place of ours.
    if commit.has_outbox(connection.alias) and (not is_django or backend in usable_backends()):
        commit.add(connection.alias, backend, item, task_id)
        return task_id

    def store() -> None:
        try:
            if is_django:
                from buquet.contrib.django.backend import enqueue_prepared  # noqa: PLC0415 -- it needs them

                enqueue_prepared(task_type, item.flagged, item.options)
            else:
                queue.submit(task_type, item.flagged, **item.options)
        except (UnknownDependency, UniqueConflict, InvalidOptions) as error:
            if not is_later:
                raise
            # An exception would make Django skip all later callbacks of this commit.
            name = f"{task_id} ({item.name})" if task_id else item.name
            logger.exception("Task %s was not submitted: %s", name, error)  # noqa: TRY401

    transaction.on_commit(store, using=using)
    return task_id
