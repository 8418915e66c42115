"""Traces with OpenTelemetry: a span for each submit and for each attempt, in one trace.

```python
instrument(worker)  # in a program that only submits: instrument(queue)
```

Spans follow the semantic conventions for messaging. The trace travels with the task, in its
headers: as W3C Trace Context, unless `OTEL_PROPAGATORS` says otherwise.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from weakref import WeakSet

from opentelemetry import propagate, trace
from opentelemetry.trace import Link, SpanKind, StatusCode
from opentelemetry.util.types import AttributeValue

from buquet.client.intake import Submission
from buquet.client.queue import Queue
from buquet.errors import CancelledError, RescheduleError, WorkerStopping
from buquet.handlers.exception_groups import as_signal
from buquet.worker import TaskContext, Worker

_tracer = trace.get_tracer("buquet")
_instrumented_workers: WeakSet[Worker] = WeakSet()


def instrument(target: Queue | Worker) -> None:
    """Trace a queue's submits with OpenTelemetry. If you pass a worker, also trace its attempts.

    Call this before you add other middleware, so that the spans include that middleware. A second
    call for the same queue or worker has no effect.
    """
    queue = target.queue if isinstance(target, Worker) else target
    if _trace_submit not in queue.intake.middleware:
        queue.middleware(_trace_submit)
    if isinstance(target, Worker) and target not in _instrumented_workers:
        _instrumented_workers.add(target)
        target.middleware(_trace_attempt)


@contextmanager
def _trace_submit(submission: Submission) -> Iterator[None]:
    attributes = _span_attributes("submit", "send", submission.task_type)
    with _tracer.start_as_current_span(
        f"submit {submission.task_type}" if submission.task_type else "submit",
        kind=SpanKind.PRODUCER,
        attributes=attributes,
    ) as span:
        propagate.inject(submission.headers)
        try:
            yield
        except BaseException as error:
            span.set_attribute("error.type", type(error).__qualname__)
            raise
        if submission.task_type is not None:
            span.set_attribute("messaging.message.id", submission.tasks[0].id)
        elif submission.tasks:
            span.set_attribute("messaging.batch.message_count", len(submission.tasks))


@contextmanager
def _trace_attempt(context: TaskContext) -> Iterator[None]:
    task = context.task
    submitted = propagate.extract(task.headers)
    origin = trace.get_current_span(submitted).get_span_context()
    attributes = _span_attributes("run", "process", task.declared_type)
    with _tracer.start_as_current_span(
        f"run {task.declared_type}",
        context=submitted,
        kind=SpanKind.CONSUMER,
        attributes={
            **attributes,
            "messaging.message.id": task.id,
            "messaging.client.id": task.worker_id or "",
            "buquet.attempt": context.attempt,
            **({"buquet.function": task.name} if task.name != task.declared_type else {}),
        },
        links=[Link(origin)] if origin.is_valid else [],
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            yield
        except BaseException as error:
            if isinstance(as_signal(error), CancelledError | RescheduleError | WorkerStopping):
                raise  # no failure
            span.record_exception(error)
            span.set_status(StatusCode.ERROR, str(error))
            span.set_attribute("error.type", type(error).__qualname__)
            raise


def _span_attributes(name: str, kind: str, task_type: str | None) -> Mapping[str, AttributeValue]:
    found = {
        "messaging.system": "buquet",
        "messaging.operation.name": name,
        "messaging.operation.type": kind,
    }
    return found | ({"messaging.destination.name": task_type} if task_type else {})
