"""Traces: from the submit, through the store, to each attempt."""

from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from buquet import InvalidOptions, RescheduleError, Worker, WorkerStopping
from buquet.contrib.otel import instrument
from tests.support.helpers import World

Spans = Callable[[], list[ReadableSpan]]


@pytest.fixture(scope="session")
def exporter() -> InMemorySpanExporter:
    """Where the spans of this process go; a program sets this up once."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return exporter


@pytest.fixture
def spans(exporter: InMemorySpanExporter) -> Spans:
    exporter.clear()
    return lambda: list(exporter.get_finished_spans())


def make_worker(world: World, handler: Callable[[Any], Any]) -> Worker:
    """A traced worker, as in a process of its own."""
    worker = Worker(world.queue(seed=2), check=False)
    worker.task("mail")(handler)
    instrument(worker)
    return worker


def attributes(span: ReadableSpan) -> dict[str, Any]:
    return {name.removeprefix("messaging."): each for name, each in (span.attributes or {}).items()}


def test_a_submit_and_its_attempt_are_one_trace(world: World, spans: Spans) -> None:
    queue = world.queue()
    instrument(queue)
    tracer = trace.get_tracer("shop")

    with tracer.start_as_current_span("request"):
        task = queue.submit("mail", 1)

    def handler(input: Any) -> None:
        tracer.start_span("query").end()

    make_worker(world, handler).drain()

    submit, request, query, run = spans()
    assert [each.name for each in (submit, run)] == ["submit mail", "run mail"]
    assert (submit.kind, run.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER)
    parents = [each.parent and each.parent.span_id for each in (submit, run, query)]
    assert parents == [each.context.span_id for each in (request, submit, run)]
    assert [link.context.span_id for link in run.links] == [submit.context.span_id]
    assert attributes(submit) == {
        "system": "buquet",
        "operation.name": "submit",
        "operation.type": "send",
        "destination.name": "mail",
        "message.id": task.id,
    }
    assert attributes(run) == {
        "system": "buquet",
        "operation.name": "run",
        "operation.type": "process",
        "destination.name": "mail",
        "message.id": task.id,
        "client.id": attributes(run)["client.id"],
        "buquet.attempt": 1,
    }


def test_all_attempts_of_tasks_submitted_together_belong_to_their_submit(
    world: World, spans: Spans
) -> None:
    queue = world.queue()
    instrument(queue)
    queue.submit_many([("mail", 0), ("mail", 1)], max_retries=1)

    make_worker(world, lambda input: 1 / input).drain(retries=True)

    submit, *runs = spans()
    assert attributes(submit)["batch.message_count"] == 2
    assert {run.parent and run.parent.span_id for run in runs} == {submit.context.span_id}
    failed = [run for run in runs if not run.status.is_ok]
    assert [attributes(run)["buquet.attempt"] for run in failed] == [1, 2]
    assert {attributes(run)["error.type"] for run in failed} == {"ZeroDivisionError"}
    assert {event.name for run in failed for event in run.events} == {"exception"}
    assert len(runs) == 3


def test_rescheduled_task_is_not_traced_as_failure(world: World, spans: Spans) -> None:
    def handler(input: Any) -> None:
        raise RescheduleError(60)

    world.queue().submit("mail")
    make_worker(world, handler).drain()

    (run,) = spans()
    assert run.status.is_unset
    assert not run.events


@pytest.mark.parametrize("stop", [WorkerStopping(), BaseExceptionGroup("", [WorkerStopping()])])
def test_shutdown_is_not_traced_as_failure(world: World, spans: Spans, stop: BaseException) -> None:
    def handler(input: Any) -> None:
        if not spans():
            raise stop

    world.queue().submit("mail")
    make_worker(world, handler).drain()

    assert [(run.status.is_unset, len(run.events)) for run in spans()] == [(True, 0)] * 2


def test_the_run_of_a_schedule_begins_a_trace(world: World, spans: Spans) -> None:
    queue = world.queue()
    queue.schedules.save("nightly", "mail", cron="* * * * *")
    world.clock.advance(minutes=1)

    make_worker(world, lambda input: None).drain()

    (run,) = spans()
    assert (run.parent, list(run.links)) == (None, [])


def test_a_submit_that_is_refused_is_an_error_in_the_trace(world: World, spans: Spans) -> None:
    queue = world.queue()
    instrument(queue)
    instrument(queue)

    with pytest.raises(InvalidOptions):
        queue.submit("mail", ttl_seconds=-1)

    (submit,) = spans()
    assert not submit.status.is_ok


def test_instrumenting_twice_adds_no_spans(world, spans):
    worker = make_worker(world, lambda input: None)
    instrument(worker)
    worker.queue.submit("mail")
    worker.drain()

    assert [span.name for span in spans()] == ["submit mail", "run mail"]


def test_a_failed_submit_has_an_error_type(world, spans):
    queue = world.queue()
    instrument(queue)
    with pytest.raises(InvalidOptions):
        queue.submit("mail", priority=1000)

    assert spans()[0].attributes["error.type"] == "InvalidOptions"
