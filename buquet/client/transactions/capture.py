"""Snapshots a call that will be stored later: its arguments, options and middleware headers.

It serves `prepare`, the submits that wait for a commit, and the outbox.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import nullcontext, suppress
from secrets import token_hex
from typing import Any, cast

from attrs import evolve

from buquet.client.intake import NewTask, PreparedOptions, Submission
from buquet.client.queue import Queue
from buquet.client.submit import append, build, insert, promised, unique
from buquet.client.submit.build import Item
from buquet.client.transactions.submits import DeferredSubmit
from buquet.concurrency import hosts
from buquet.core import payload
from buquet.errors import InvalidOptions, InvalidPayload
from buquet.handlers import resolve
from buquet.handlers.options import SubmitOptions

TypeInputOptions = tuple[str, Any, SubmitOptions]


def prepare(queue: Queue | None, call: TypeInputOptions) -> TypeInputOptions:
    """Return a copy of a call, with the headers that the queue's middleware gives it now."""
    task_type, input, given = call
    input = copy_of_input(input)
    options = PreparedOptions(_copy_of_options(given))
    options.tenant_schema = hosts.tenant_schema() or None
    if (own := getattr(given, "own", None)) is not None:
        options.own = _copy_of_options(own)
    copy = task_type, input, cast(SubmitOptions, options)
    if queue and queue.intake.middleware:
        captured, headers = _capture(queue, copy, is_complete=False)
        before = options.get("headers") or {}
        if headers != before:
            options.before_middleware = _copy_of_options(options)
            options["headers"] = headers
            if options.own is not None:
                _adopt_changed_headers(options.own, before, headers)
        options.intake_id = id(queue.intake)
        if queue.intake.promises_ids:
            options.batch_id_by_queue = {id(queue): captured.item.batch_id}
    return copy


def _adopt_changed_headers(
    own: SubmitOptions, before: Mapping[str, str], after: Mapping[str, str]
) -> None:
    """Make the middleware's changes a call's own, so that they override those of `submit_many`."""
    passed = own.pop("headers", None) or {}
    kept = {
        name: value for name, value in after.items() if name in passed or before.get(name) != value
    }
    if kept:
        own["headers"] = kept


def require_prepared(task: object) -> None:
    """Raise `TypeError` unless `submit_on_commit` has been given a call."""
    if not isinstance(task, tuple):
        raise TypeError(
            f"submit_on_commit takes what prepare returns, not {task!r}. "
            "Write submit_on_commit(send_welcome.prepare(user_id=12))."
        )


def capture(queue: Queue, task: NewTask, batch_id: str = "") -> DeferredSubmit:
    """Validate a call and choose its id. Run the middleware, unless `prepare` already has.

    Pass `batch_id` if the id has been promised already.

    Raises:
        InvalidOptions: if an option is not valid.
        InvalidPayload: if the input is not JSON, or violates its schema.
    """
    task_type, input, *rest = task
    options = rest[0] if rest else SubmitOptions()
    # Popped, so that submitting the same call again makes another task.
    seen_id = getattr(options, "batch_id_by_queue", {}).pop(id(queue), None)
    is_prepared = getattr(options, "intake_id", 0) == id(queue.intake)
    skips = seen_id is not None if queue.intake.promises_ids else is_prepared
    call = task_type, input, options
    captured, _ = _capture(queue, call, seen_id or batch_id, skips_middleware=skips)
    return captured


def capture_many(
    queue: Queue, tasks: Iterable[NewTask], options: SubmitOptions
) -> list[DeferredSubmit]:
    """Validate calls as `Queue.submit_many` does, and capture each batch of them.

    Raises:
        InvalidOptions: if an option is not valid.
        InvalidPayload: if an input is not JSON, or violates its schema.
    """
    now = queue.store.clock.now()  # the store's own time may take a request
    resolve.check_terms(options, now)
    shared = _copy_of_options(options)
    calls = []
    with queue.intake.submission(shared) as submission:
        items = list(
            map(_with_packed_dependencies, queue.intake.items(tasks, shared, now, options))
        )
        for group in build.groups(items, insert.BATCH_SIZE, append.TASKS_PER_ROW):
            if any(item.is_unique for item in group):  # each may be refused on its own
                calls += [DeferredSubmit([item]) for item in group]
            elif group[0].order_key:
                receipt = token_hex(8)
                calls.append(DeferredSubmit(append.with_receipts(group, receipt), receipt=receipt))
            else:
                calls.append(DeferredSubmit(promised.with_batch_id(group, now)))
        if queue.intake.middleware:
            submission.tasks = [task for call in calls for task in call.future_tasks(queue)]
    return calls


def _capture(
    queue: Queue,
    given_call: TypeInputOptions,
    batch_id: str = "",
    *,
    skips_middleware: bool = False,
    is_complete: bool = True,
) -> tuple[DeferredSubmit, dict[str, str]]:
    task_type, input, given = given_call
    intake = queue.intake
    own = _copy_of_options(given)
    surround = (
        nullcontext(Submission(None, {})) if skips_middleware else intake.submission(own, task_type)
    )
    with surround as submission:
        options = _copy_of_options(intake.options(task_type, input, own))
        now = queue.store.clock.now()  # the store's own time may take a request
        try:
            resolve.check_terms(options, now)
        except InvalidOptions:
            if is_complete:
                raise
            # Options passed to `submit_many` later may make these options valid, for example by
            # adding a unique key. If they don't, `submit_many` rejects the call.
            options = {"headers": submission.headers}
        tenant_schema = getattr(given, "tenant_schema", None)
        item = intake.item(task_type, input, options, tenant_schema=tenant_schema)
        if item.is_unique:
            unique.key_of(item)  # which validates the key's options
        elif batch_id and not item.order_key:
            item = evolve(item, batch_id=batch_id)
        elif not item.order_key and (is_complete or intake.promises_ids):
            [item] = promised.with_batch_id([item], now)
        call = DeferredSubmit([_with_packed_dependencies(item)])
        if intake.middleware:
            submission.tasks = call.future_tasks(queue)
        headers = dict(submission.headers)
    return call, headers


def _with_packed_dependencies(item: Item) -> Item:
    if "depends_on" not in item.options:
        return item
    return evolve(
        item, options={**item.options, "depends_on": resolve.PackedDependencies(item.needs)}
    )


def copy_of_input(input: Any) -> Any:
    """Return a copy of `input` if it is plain JSON, and otherwise `input` itself.

    Other inputs need no copy: a converted value is a copy already, and a submit refuses the rest.
    """
    with suppress(InvalidPayload):
        if (checked := payload.check(input, "input")).is_plain:
            return payload.copy(checked.document)
    return input


def _copy_of_options(options: Mapping[str, Any]) -> SubmitOptions:
    copy = dict(options)
    headers = copy.get("headers")
    if isinstance(headers, Mapping):
        copy["headers"] = dict(headers)
    needs = copy.get("depends_on")
    if isinstance(needs, Collection) and not isinstance(needs, str | bytes | tuple | Mapping):
        copy["depends_on"] = list(needs)
    return cast(SubmitOptions, copy)
