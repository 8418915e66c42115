"""A Celery call becomes a task with its name, times, queue and priority."""

import math
from collections import Counter
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from celery import chord, group
from celery.app.task import Task
from celery.exceptions import Reject
from kombu import Exchange
from kombu import Queue as BrokerQueue
from kombu.common import Broadcast
from kombu.exceptions import EncodeError, OperationalError

from buquet import ConfigurationError, Limit, Queue, RetryableError, StoreUnavailable, Worker
from buquet.core import payload
from buquet.store import MemoryStore, walk
from buquet.testing import FaultyStore
from tests.contrib.celery.apps import declare, declare_tasks, run_all


def nested(depth):
    return [nested(depth - 1)] if depth else 1


def test_call_is_a_task_under_its_own_name_with_its_times(app):
    tasks = declare_tasks(app)
    now = app.queue.now()

    result = tasks.add.apply_async((1,), {"right": 2}, countdown=60, expires=90, time_limit=5)

    [task] = app.queue.list()
    assert (task.name, task.input["args"], task.input["kwargs"]) == ("add", [1], {"right": 2})
    assert task.available_at == now + timedelta(seconds=60)
    assert task.expires_at == now + timedelta(seconds=90)
    assert task.timeout_seconds == 5
    assert list(app.queue.list(with_headers={"celery_id": result.id})) == [task]


def test_naive_eta_is_utc_as_in_celery(make_app):
    app = make_app(timezone="Asia/Tokyo")
    eta = app.queue.now() + timedelta(hours=1)

    declare_tasks(app).echo.apply_async(eta=eta.replace(tzinfo=None))

    assert [task.available_at for task in app.queue.list()] == [eta]


def test_call_that_is_due_after_its_deadline_is_revoked(app):
    tasks = declare_tasks(app)

    result = tasks.echo.apply_async(countdown=60, expires=30)
    run_all(app)

    assert (result.state, tasks.calls) == ("REVOKED", [])


@pytest.mark.parametrize(
    "value",
    [
        datetime(2030, 1, 2, 3, 4, tzinfo=UTC),
        Decimal("1.10"),
        UUID(int=7),
        b"\xff\x00",
        math.inf,
        "\ud800",
        2**200,
        nested(150),
        {"__json__": "1"},
        "x" * 100_000,
    ],
    ids=lambda value: type(value).__name__,
)
def test_arguments_and_results_arrive_as_with_celerys_json(app, value):
    result = declare_tasks(app).echo.delay(value)
    run_all(app)

    assert result.get() == value


def circular():
    value = []
    value.append(value)
    return value


@pytest.mark.parametrize(
    "value", [object(), {1, 2}, circular(), "x" * 2_000_000, ["\ud800" * 10**6]]
)
def test_unstorable_argument_is_refused_and_nothing_is_stored(app, monkeypatch, value):
    monkeypatch.setattr(payload, "MAX_PAYLOAD_BYTES", 1_500_000)
    tasks = declare_tasks(app)

    with pytest.raises(EncodeError):
        tasks.echo.delay(value)
    with pytest.raises(EncodeError):
        chord([tasks.echo.s(value)], tasks.total.s()).delay()

    assert list(walk(app.queue.store, "")) == []


def test_store_outage_raises_celerys_own_error(make_app, clock):
    store = FaultyStore(MemoryStore(clock))
    store.fail_before(1, StoreUnavailable("down"))
    tasks = declare_tasks(make_app(Queue(store)))

    with pytest.raises(OperationalError, match="down"):
        tasks.echo.delay()


def test_plain_call_takes_four_puts_on_s3(make_app, moto):
    requests = Counter()
    queue = Queue(moto.store(on_request=lambda name: requests.update([name])), doorbell=False)
    app = make_app(queue)
    tasks = declare_tasks(app)

    def puts_for(count):
        requests.clear()
        results = [tasks.add.delay(number, 1) for number in range(count)]
        app.worker.drain()
        assert [result.get() for result in results] == list(range(1, count + 1))
        return requests["put"]

    puts_for(1)  # the first run also checks the store

    assert 0 < puts_for(6) - puts_for(1) <= 4 * 5


def test_task_sees_its_request(app):
    @app.task(bind=True)
    def look(self):
        request = self.request
        return request.id, request.headers, request.delivery_info["routing_key"], request.argsrepr

    result = look.apply_async(task_id="one", headers={"tenant": None}, argsrepr="hidden")
    run_all(app)

    assert result.get() == ["one", {"tenant": None}, "celery", "hidden"]


@pytest.mark.parametrize("task_id", [7, UUID(int=7)])
def test_id_need_not_be_a_string(app, task_id):
    result = declare_tasks(app).echo.apply_async((1,), task_id=task_id)
    run_all(app)

    assert result.get(timeout=0) == 1
    assert [task.name for task in app.queue.list()] == ["echo"]


def test_reused_id_runs_again_and_gives_the_later_result(app):
    tasks = declare_tasks(app)

    tasks.echo.apply_async((1,), task_id="same")
    tasks.add.apply_async((1, 1), task_id="same")
    run_all(app)
    assert app.AsyncResult("same").get() == 2
    tasks.echo.apply_async((3,), task_id="same")
    run_all(app)

    assert app.AsyncResult("same").get() == 3
    assert len(tasks.calls) == 3


def test_reused_id_gives_the_latest_result_while_old_tasks_are_pruned(app, clock):
    tasks = declare_tasks(app)

    for number in range(8):
        tasks.echo.apply_async((number,), task_id="same")
        run_all(app)
        assert app.AsyncResult("same").get() == number
        clock.advance(hours=10)
        app.queue.prune(older_than=timedelta(days=1))


def test_requeued_or_replayed_task_sends_its_call_again(app):
    tasks = declare_tasks(app)
    errors = [ValueError(), Reject(requeue=True)]

    @app.task(acks_late=True)
    def send():
        tasks.echo.apply_async((len(errors),), task_id="same")
        if errors:
            raise errors.pop()

    send.delay()
    run_all(app)
    app.queue.replay_many(status="failed")
    run_all(app)

    assert [number for _, number in tasks.calls] == [2, 1, 0]


def test_task_may_send_the_same_id_twice(app):
    tasks = declare_tasks(app)

    @app.task
    def send():
        for number in (1, 2):
            tasks.echo.apply_async((number,), task_id="same")

    send.delay()
    run_all(app)

    assert tasks.calls == [("echo", 1), ("echo", 2)]


def test_names_that_buquet_does_not_allow_stay_apart(app):
    names = ["send daily mail", "send/daily mail", "发送", "接收", "x" * 300]
    functions = [declare(app, name, bind=True)(lambda self: self.request.task) for name in names]

    results = group(function.s() for function in functions).delay()
    run_all(app)

    assert results.get() == names


def test_worker_runs_only_the_queues_that_it_names(make_app):
    app = make_app(task_routes={"add": {"queue": "math"}})
    tasks = declare_tasks(app)
    routed = tasks.add.delay(1, 1)
    chosen = tasks.echo.apply_async(queue="undeclared")
    default = tasks.echo.delay()
    app._registry.load()

    def states_after_serving(name):
        Worker(app.queue, app._registry, queue_names=[name]).drain()
        return [result.ready() for result in (routed, chosen, default)]

    assert states_after_serving("math") == [True, False, False]
    assert states_after_serving("undeclared") == [True, True, False]
    assert states_after_serving("celery") == [True, True, True]


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_worker_without_names_serves_the_queues_of_routes_and_task_options(make_app):
    app = make_app(task_routes={"reports.*": {"queue": "reports"}})
    tasks = declare_tasks(app)
    declare(app, "reports.daily")(lambda: None)
    declare(app, "mail", queue="mail")(lambda: None)
    results = [tasks.echo.apply_async(queue=name) for name in ("reports", "mail")]

    run_all(app)

    assert [result.state for result in results] == ["SUCCESS"] * 2


@pytest.mark.parametrize("own", [{"task_routes": {"echo": "mail"}}, {"task_default_queue": "mail"}])
def test_only_the_sender_routes_a_call(app, make_app, own):
    tasks = declare_tasks(app)
    make_app(app.queue, **own).send_task("echo")
    app._registry.load()

    Worker(app.queue, app._registry, queue_names=["celery"]).drain()
    assert tasks.calls == []
    Worker(app.queue, app._registry, queue_names=["mail"]).drain()

    assert tasks.calls == [("echo",)]


def test_queues_take_turns_and_keep_their_order(make_app, sqlite_queue):
    app = make_app(sqlite_queue, task_routes={"total": {"queue": "carts"}})
    tasks = declare_tasks(app)
    for number in range(30):
        (tasks.add.s(number, 0) if number % 2 else tasks.echo.s(number)).delay()
    tasks.total.delay([1])

    app.worker.run(burst=True)

    assert tasks.calls.index(("total", [1])) < 15
    assert [call[1] for call in tasks.calls if call[0] != "total"] == list(range(30))


QUEUES = [
    BrokerQueue("celery"),
    BrokerQueue("feeds", Exchange("news", "topic"), "feed.#"),
    BrokerQueue("urgent", Exchange("news", "topic"), "*.urgent"),
    BrokerQueue("videos", Exchange("media"), "media.video"),
    Broadcast("everyone"),
]


@pytest.mark.parametrize(
    ("exchange", "key", "queue"),
    [
        ("news", "feed.import.all", "feeds"),
        ("news", "feed", "feeds"),
        ("media", "media.video", "videos"),
    ],
)
def test_routing_key_leads_to_the_queue_that_is_bound_to_it(make_app, exchange, key, queue):
    app = make_app(task_queues=QUEUES)

    declare_tasks(app).echo.apply_async(exchange=exchange, routing_key=key)

    assert [task.queue_name for task in app.queue.list()] == [queue]


@pytest.mark.parametrize(
    "route",
    [
        {"exchange": "news", "routing_key": "feed.urgent"},
        {"exchange": "news", "routing_key": "feeds"},
        {"queue": "everyone"},
    ],
)
def test_route_to_no_queue_or_several_is_refused(make_app, route):
    app = make_app(task_queues=QUEUES)

    with pytest.raises(ConfigurationError, match="Route by queue name"):
        declare_tasks(app).echo.apply_async(**route)


def test_forget_input_deletes_the_arguments_and_keeps_the_result(make_app):
    app = make_app(result_extended=True)
    function = declare(app, "login", buquet={"forget_input": "ended"})(lambda secret: True)

    result = function.delay("hunter2")
    run_all(app)

    assert result.get() is True
    store = app.queue.store
    assert not any(b"hunter2" in store.get(each.key).body for each in walk(store, ""))


@pytest.mark.parametrize(
    "own", [True, {"unique": True}, {"limit": Limit("a", rate="1/s", per="user")}]
)
def test_unsupported_buquet_option_is_refused(app, own):
    function = declare(app, "sync", buquet=own)(lambda: None)

    with pytest.raises(ConfigurationError, match="supports only"):
        function.delay()


def test_rate_limit_spaces_out_calls(app):
    function = declare(app, "ping", rate_limit="2/m")(lambda: None)
    for _ in range(3):
        function.delay()

    app.worker.drain()
    app.queue.store.clock.advance(31)
    app.worker.drain()

    assert len(list(app.queue.list("completed"))) == 2


def test_base_class_wraps_the_call_and_keeps_its_request(app):
    class Wrapped(Task):
        def __call__(self, *args, **kwargs):
            return ["wrapped", super().__call__(*args, **kwargs)]

    function = declare(app, "look", base=Wrapped, bind=True)(lambda self: self.request.id)

    result = function.delay()
    run_all(app)

    assert result.get() == ["wrapped", result.id]


def test_annotation_may_name_a_class_that_only_a_type_checker_imports(app):
    @app.task
    def total(invoice: Invoice) -> Money:  # noqa: F821
        return invoice["total"]

    result = total.delay(frozendict(total=3))
    app.worker.drain()

    assert result.get() == 3


def test_failed_call_is_not_retried_for_a_member_of_its_exception_group(app):
    @app.task
    def fail():
        raise ExceptionGroup("several", [RetryableError()])

    fail.delay()
    app.worker.drain()

    assert [task.status for task in app.queue.list()] == ["failed"]
