"""Calls a handler inside its middleware, in a pool thread or in a child process."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from contextvars import copy_context
from typing import Any

from buquet.client.handler import Handler
from buquet.client.hooks import current_task
from buquet.client.queue import Queue
from buquet.client.typed.losses import Output
from buquet.errors import InvalidPayload, PermanentError
from buquet.worker.execute.context import Middleware, TaskContext, attempt_context
from buquet.worker.jobs import Claim


def call_handler(
    handler: Handler, claim: Claim, queue: Queue, middleware: Iterable[Middleware]
) -> Output:
    """Return the output of an attempt, as it will be stored.

    Raises:
        PermanentError: if it can't be stored.
        BaseException: whatever the handler or the middleware raises.
    """

    def stored(value: Any) -> Output | InvalidPayload:
        try:
            return handler.stored_output(value)
        except InvalidPayload as error:  # the work is done, and middleware must not undo it
            return error

    def call() -> Output | InvalidPayload:
        current_task.set(claim.task)
        context = TaskContext(claim, queue)
        attempt_context.set(context)
        output = None
        with ExitStack() as stack:
            for surround in (*middleware, *handler.hooks.middleware):
                stack.enter_context(surround(context))
            # A copy: changes that the handler makes must not reach the store.
            value = handler(handler.input_of(claim.task), context)
            output = stored(value)  # within the middleware, which may set a lazy string's language
        return stored(None) if output is None else output  # middleware may swallow an exception

    # In its own context: the next task on this thread does not see what this one sets.
    output = copy_context().run(call)
    if isinstance(output, InvalidPayload):
        raise PermanentError(str(output)) from output
    return output
