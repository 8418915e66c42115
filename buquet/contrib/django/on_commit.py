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
from buquet.contrib.django.site import get_queue, tasks
from buquet.core import keys
from buquet.core.calls import is_call
from buquet.errors import InvalidOptions, UnknownDependency

logger = logging.getLogger(__name__)


def submit_on_commit(task: NewTask, *, using: str | None = None) -> str:
    """Submit a task once the transaction is committed, or at once if there is none.

    It is checked now, and its delay and deadline count from the commit. If the store can't be
    reached then, the error is raised where the transaction ends, and its data are saved. A task
    that has become invalid by then, such as one whose dependency was rolled back, is logged.

    Args:
        task: what to submit: `send_welcome.prepare(user_id=12)`, or a task type, an input and
            perhaps options.
        using: the database whose transaction is meant; the default one unless given.

    Returns:
        The id that the task will have.

    Raises:
        TypeError: if this is no such tuple.
        InvalidOptions: if an option is not valid, or the task has a key of its own: then its id is
            not known before.
        InvalidPayload: if the input is not JSON, or against its schema.
    """
    if not isinstance(task, tuple):
        raise TypeError(
            f"submit_on_commit takes what prepare returns, not {task!r}. "
            "Write submit_on_commit(send_welcome.prepare(user_id=12))."
        )
    task_type, input, *rest = task
    is_django = is_call(task_type, input)
    queue = get_queue(input["backend"]) if is_django else tasks.queue
    own, handler = rest[0] if rest else SubmitOptions(), queue.intake.handler(task_type, input)
    # Without the site's defaults: a key for all of its tasks gives way to the one below.
    item = queue.intake.item(
        task_type, input, resolve.merged(handler.defaults if handler else {}, own)
    )
    options = queue.intake.options(task_type, input, own)
    resolve.terms(options, EPOCH)
    if item.is_unique:
        raise InvalidOptions(
            "The id of a task with a unique or idempotency key is not known until it is stored. "
            "Submit this one in transaction.on_commit(…)."
        )
    # The key decides the id, and no other task has it: not under a former name either.
    options = resolve.merged(options, {"unique": uuid4().hex, "idempotency_scope": "on commit"})
    if "depends_on" in options:  # the caller may add to its list before the commit
        options["depends_on"] = resolve.needs(options["depends_on"])
    copy = item.flagged
    task_id = keys.task_id(unique.key_of(evolve(item, options=options)).batch_id, 0)
    is_later = transaction.get_connection(using).in_atomic_block

    def store() -> None:
        try:
            if is_django:
                from buquet.contrib.django.backend import enqueue_prepared  # noqa: PLC0415 -- it needs them

                enqueue_prepared(task_type, copy, options)
            else:
                queue.submit(task_type, copy, **options)
        except (UnknownDependency, InvalidOptions) as error:
            if not is_later:
                raise
            # An exception would make Django skip all later callbacks of this commit.
            logger.exception("Task %s (%s) was not submitted: %s", task_id, item.name, error)  # noqa: TRY401

    transaction.on_commit(store, using=using)
    return task_id
