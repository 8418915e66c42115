"""A prepared call keeps what the submit middleware decided for it."""

import pytest

from buquet import InvalidOptions, Registry, connect
from buquet.testing.clock import START, FakeClock


class Shop:
    def __init__(self):
        self.queue, self.tenant = connect("memory:", clock=FakeClock()), None
        self.tasks = Registry()
        self.tasks.bind(self.queue)
        self.queue.middleware(self.surround)

    def surround(self, submission):
        if self.tenant:
            submission.headers["tenant"] = self.tenant
        yield
        assert submission.tasks or submission.task_type is None

    def declare(self, **options):
        return self.tasks.task("job", **options)(lambda: None)


@pytest.fixture
def shop():
    return Shop()


@pytest.mark.parametrize("method", ["submit_many", "submit_stream"])
@pytest.mark.parametrize("shared", [{}, {"run": "7"}])
def test_each_call_keeps_its_tenant_or_its_lack_of_one(shop, method, shared):
    job, calls = shop.declare(), []
    for shop.tenant in ("acme", None, "zenith"):
        calls.append(job.prepare())
    options = {"headers": shared} if shared else {}

    tasks = getattr(shop.queue, method)([*calls, ("job", {})], **options)

    own = [{"tenant": "acme"}, {}, {"tenant": "zenith"}, {"tenant": "zenith"}]
    assert [task.headers for task in tasks] == [shared | each for each in own]


def test_the_middleware_of_another_queue_still_adds_its_headers(shop):
    other = Shop()
    other.tenant = "acme"

    [task] = other.queue.submit_many([shop.declare().prepare()])

    assert task.headers == {"tenant": "acme"}


def test_middleware_that_sets_no_header_keeps_those_of_the_function(shop):
    job = shop.declare(headers={"team": "mail"})

    tasks = [job.submit(), *shop.queue.submit_many([job.prepare(), ("job", {})])]

    assert [task.headers for task in tasks] == [{"team": "mail"}] * 3


@pytest.mark.parametrize(
    ("declared", "own", "shared"),
    [
        ({}, {"on_conflict": "return"}, {"unique": True}),
        ({}, {"unique_for": 60}, {"unique": "key"}),
        ({}, {"idempotency_ttl": 60, "idempotency_scope": "shop"}, {"idempotency_key": "key"}),
        ({"expires_at": START}, {"delay": 60}, {"ttl": 60}),
    ],
)
def test_options_may_be_completed_by_those_of_submit_many(shop, declared, own, shared):
    shop.tenant = "acme"
    call = shop.declare(**declared).using(**own).prepare()

    with pytest.raises(InvalidOptions):
        shop.queue.submit_many([call])
    [task] = shop.queue.submit_many([call], **shared)

    assert task.headers == {"tenant": "acme"}


def test_a_shared_header_that_middleware_removes_reaches_no_prepared_call(shop):
    @shop.queue.middleware
    def scrub(submission):
        submission.headers.pop("secret", None)
        yield

    [task] = shop.queue.submit_many([shop.declare().prepare()], headers={"secret": "1", "run": "7"})

    assert task.headers == {"run": "7"}


def test_middleware_may_remove_the_only_shared_header(shop):
    @shop.queue.middleware
    def scrub(submission):
        submission.headers.pop("secret", None)
        yield

    [task] = shop.queue.submit_many([shop.declare().prepare()], headers={"secret": "1"})

    assert task.headers == {}
