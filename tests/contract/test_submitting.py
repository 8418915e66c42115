"""What a call stores, however it is declared and submitted."""

import re
import time
from datetime import datetime, timedelta
from decimal import Decimal
from itertools import permutations
from pathlib import Path
from types import MappingProxyType

import pytest
from django.db import transaction

from buquet import BuquetError, OnConflict, RetryPolicy, UnknownDependency
from buquet.contrib.django import submit_on_commit
from buquet.core import keys
from buquet.handlers.options import SubmitOptions
from buquet.testing import assert_submitted
from tests.contract.ways import DECLARE, DIFFERENCES, over
from tests.support.values import OPTION_EXAMPLES

HOUR = timedelta(hours=1)
FUNCTIONS = DECLARE[1:]
DJANGO = ("site", "django")
DIRECT = ("single", "many", "name")
OPTIONS = "max_retries=7, priority=4, ttl=timedelta(hours=2)"


def terms(task):
    ttl = task.expires_at and HOUR * round((task.expires_at - task.available_at) / HOUR, 2)
    return task.max_retries, task.priority, ttl


def test_each_difference_in_the_manual_is_tested():
    source = "".join(each.read_text() for each in Path(__file__).parent.glob("*.py"))

    assert set(re.findall(r'keeps\(\s*"(.+?)"', source)) == DIFFERENCES.keys()


# --- options


@over()
def test_call_options_override_function_options(app):
    app.deploy(options=OPTIONS)

    usual = (7, 4, 2 * HOUR) if app.keeps("function defaults apply") else (3, 0, None)
    assert terms(app.submit()) == usual
    assert terms(app.submit(max_retries=3, priority=0, ttl=HOUR)) == (3, 0, HOUR)


@over(DJANGO)
def test_function_options_override_site_defaults(app):
    site = {"max_retries": 9, "ttl_seconds": 3600, "timeout_seconds": 5, "headers": {"a": "site"}}
    app.deploy(site=site)
    task = app.submit()
    assert (terms(task), task.timeout_seconds) == ((9, 0, HOUR), 5)

    app.deploy(options=f"{OPTIONS}, timeout_seconds=50, headers=dict(b='function')", site=site)
    task = app.submit()
    assert terms(task) == (7, 4, 2 * HOUR)
    assert task.headers == {"a": "site", "b": "function"}
    assert task.timeout_seconds == (None if app.keeps("a deploy changes the timeout") else 50)
    assert app.submit(max_retries=1).max_retries == 1


@over(submit=(*DIRECT, "commit", "outbox", "schedule"))
def test_none_removes_a_default(app):
    app.deploy(options=OPTIONS, site={"ttl_seconds": 60})

    assert app.submit(ttl=None).expires_at is None


@over(submit=["commit", "outbox"])
def test_a_deadline_counts_from_when_the_task_is_stored(app):
    app.deploy()
    with transaction.atomic():
        submit_on_commit(app.prepare({}, ttl=HOUR))
        time.sleep(0.01)
        committed_after = app.queue.now()
        time.sleep(0.01)

    [task] = app.queue.list()
    counts_from_commit = task.expires_at - HOUR > committed_after
    assert counts_from_commit == app.keeps("delays start once a task is stored")


@over(submit=["many"])
def test_a_call_overrides_submit_many_which_overrides_the_function(app):
    app.deploy(options=OPTIONS)
    calls = [app.prepare({}), app.prepare({}, max_retries=7, priority=4)]

    stored = app.queue.submit_many(calls, max_retries=1, priority=1)

    assert list(map(terms, stored)) == [(1, 1, 2 * HOUR), (7, 4, 2 * HOUR)]


@over(("registry", "site", "flask"), ["single"])
def test_options_apply_without_the_decorator_syntax(app):
    app.deploy(above="def plain(): ...\nother = tasks.task(plain, max_retries=0)")

    assert app.module.other.submit().max_retries == 0


@over(FUNCTIONS, ["schedule"])
def test_a_schedule_takes_the_options_of_using(app):
    app.deploy(options=OPTIONS)
    app.function = app.function.using(max_retries=1, priority=2)

    assert terms(app.submit()) == (1, 2, 2 * HOUR)


@over(("site", "django", "flask"), ["command"])
def test_the_other_commands_apply_the_options_of_a_function(app, tmp_path):
    app.deploy(options=OPTIONS)
    (tmp_path / "calls").write_text(f'{{"type": "{app.name}"}}')

    first = app.command("submit-many", str(tmp_path / "calls")).strip()
    app.command("schedule", "add", "daily", "--type", app.name, "--every", "10000d")
    app.queue.schedules.trigger("daily")
    app.queue.mark_expired(first)
    app.command("resubmit", first)

    assert list(map(terms, app.queue.list())) == [(7, 4, 2 * HOUR)] * 3


@over(submit=["single"])
def test_a_resubmitted_task_gets_the_deadline_of_its_function(app):
    app.deploy(options=f"{OPTIONS}, unique=True")
    task = app.queue.mark_expired(app.submit(max_retries=1).id)

    copies = [app.queue.resubmit(task.id), *app.queue.resubmit_many([task.id]).changed]

    assert list(map(terms, copies)) == [(1, 4, 2 * HOUR)] * 2
    assert len({task.id, *(each.id for each in copies)}) == 3


# --- capture


def add_tenant(app):
    """Add submit middleware. Return the state that it reads, and what it has seen."""
    current, seen = {}, []

    @app.queue.middleware
    def tenant(submission):
        submission.headers["tenant"] = current.get("tenant", "nobody")
        yield
        seen.extend(task.id for task in submission.tasks)

    return current, seen


@over(FUNCTIONS, ["many", "commit", "outbox"])
def test_a_call_is_captured_when_it_is_prepared(app):
    app.deploy()
    current, _ = add_tenant(app)
    query, headers, steps, calls = {"pages": []}, {}, [], []
    for page in range(3):
        query["pages"].append(page)
        headers["page"] = current["tenant"] = str(page)
        calls.append(app.prepare({"n": query}, headers=headers, depends_on=steps))
        steps.append(app.queue.submit("step"))
    current.clear()

    if app.submitted == "many":
        stored = app.queue.submit_many(calls)
    else:
        stored = [app.queue.get(submit_on_commit(call)) for call in calls]

    for page, task in enumerate(stored):
        assert task.input.get("kwargs", task.input) == {"n": {"pages": [*range(page + 1)]}}
        assert task.headers == {"page": str(page), "tenant": str(page)}
        assert len(task.depends_on) == page


@over(FUNCTIONS, ["many"])
def test_a_header_that_middleware_removes_from_a_prepared_call_stays_away(app):
    app.deploy()

    @app.queue.middleware
    def forget(submission):
        submission.headers.pop("secret", None)
        yield

    call = app.prepare({}, headers={"secret": "1", "page": "2"})

    assert app.queue.submit_many([call], priority=1)[0].headers == {"page": "2"}


@over(DJANGO, ["commit", "outbox"])
def test_middleware_runs_once_and_before_the_commit(app):
    app.deploy()
    current, seen = add_tenant(app)
    with transaction.atomic():
        current["tenant"] = "a"
        call = app.prepare({})
        ids = [submit_on_commit(call), submit_on_commit(("by_name", 1))]
        current["tenant"] = "b"
        ids.append(submit_on_commit(call))
        current.clear()

    assert [app.queue.get(each).headers["tenant"] for each in ids] == ["a", "a", "b"]
    assert seen == ids


@over(FUNCTIONS, ["many"])
def test_middleware_sees_submit_many_ids_but_not_schedule_runs(app):
    app.deploy()
    _, seen = add_tenant(app)
    call = app.prepare({})
    seen.clear()

    [task] = app.queue.submit_many([call])
    app.queue.schedules.save("often", *call[:2], every=60)
    app.queue.schedules.trigger("often")

    assert seen == [task.id]


@over(DJANGO, ["commit", "outbox"])
def test_every_option_of_a_submit_works_on_commit(app):
    app.deploy(site={"unique": True})
    step, later = app.queue.submit("step"), datetime.now() + 2 * HOUR  # noqa: DTZ005 -- local time
    cases = [
        OPTION_EXAMPLES,  # one that is not JSON needs converters in buquet/outbox/rows.py
        {"delay": HOUR, "ttl": 60, "timeout_seconds": HOUR, "max_reschedules": 2},
        {"forget_input": "ended"},
        {"delay": 0, "ttl_seconds": Decimal(60), "unique": True, "unique_for": timedelta(0)},
        {"schedule_at": later, "expires_at": later + HOUR, "priority": -3, "max_retries": 0},
        {"idempotency_key": "key", "idempotency_ttl": 90, "idempotency_scope": "shop"},
        {"headers": MappingProxyType({"a": "b"}), "retry_policy": RetryPolicy(initial_seconds=7)},
        {"unique": None, "unique_for": HOUR, "on_conflict": OnConflict.DEBOUNCE},
        {"unique": None, "on_conflict": "replace", "depends_on": {step.id}},
        {"depends_on": step, "on_dependency_failure": "run", "queue_name": None},
        {"unique": None, "order_key": "key"},
    ]
    assert set().union(*cases) == SubmitOptions.__annotations__.keys()

    def described(task):
        times = (task.available_at, task.expires_at or task.created_at)
        minutes = [round((each - task.created_at) / HOUR, 1) for each in times]
        names = (*OPTION_EXAMPLES, "depends_on", "on_dependency_failure", "remembered_seconds")
        names += ("order_key",)
        return minutes, [getattr(task, name) for name in names]

    for number, options in enumerate(cases):
        call = *app.prepare({"n": number})[:2], options
        with transaction.atomic():
            task_id = submit_on_commit(call)
        stored = max(app.queue.list(), key=lambda task: task.created_at)
        has_key = any(
            map(({"unique": True} | options).get, ("unique", "idempotency_key", "order_key"))
        )
        assert (app.queue.get(task_id).id, task_id == stored.id) == (stored.id, not has_key)
        direct = options | {"idempotency_scope": f"direct {number}"}
        assert described(stored) == described(app.queue.submit("direct", **direct))


@over(("registry", "django"), ("single", "many"))
@pytest.mark.parametrize("names", [*permutations(["unique_for", "idempotency_ttl"])], ids="-".join)
def test_a_call_overrides_an_option_of_its_function_under_its_other_name(app, names):
    app.deploy(options=f"unique=True, {names[0]}=timedelta(minutes=1)")

    assert app.submit(unique=True, **{names[1]: HOUR}).remembered_seconds == 3600


@over(["django"], ["single", "commit"])
def test_the_later_of_run_after_and_delay_wins(app):
    app.deploy()
    app.function = app.function.using(delay=HOUR).using(run_after=app.queue.now() + 5 * HOUR)

    due = [app.submit().available_at, app.submit(delay=2 * HOUR).available_at]

    assert [round((each - app.queue.now()) / HOUR) for each in due] == [5, 2]


# --- arguments


@over()
def test_wrong_arguments_are_refused(app):
    app.deploy()
    is_checked = app.declared == "django" and app.submitted in ("schedule", "command")

    if is_checked or app.keeps("wrong arguments are refused"):
        with pytest.raises((TypeError, BuquetError), match="'m'"):
            app.submit({"m": 1})
        assert list(app.queue.list()) == []
    else:
        [task] = app.run(app.submit({"m": 1}, max_retries=0))
        assert task.status == "failed"
        assert re.search(r"\bm\b", task.last_error)


@over()
def test_a_schema_checks_the_arguments(app):
    app.deploy(options="input_schema=Size", above="@dataclass\nclass Size:\n    n: int")
    assert app.submit({"n": 1}).status == "pending"

    if app.keeps("function defaults apply"):
        with pytest.raises(BuquetError, match=r"input\.n"):
            app.submit({"n": "wide"})
    else:
        assert app.submit({"n": "wide"}).status == "pending"


@over()
def test_a_task_is_found_by_its_name_and_arguments(app):
    app.deploy()

    task = app.submit({"n": 5})

    assert [each.id for each in app.queue.list(task_type=app.name)] == [task.id]
    assert assert_submitted(app.queue, app.name, {"n": 5}).id == task.id


@over()
def test_the_index_names_the_limit_so_that_workers_need_not_read_the_task(app):
    app.deploy(options="limit=Limit('api', concurrency=1, per='n')")

    def label(task):
        return keys.limit_id_in_suffix(app.queue.ledger.load(task.batch_id).batch.labels)

    first, task = app.submit({"n": 1}, way="single"), app.submit({"n": 1})
    wanted, found = label(first), label(task)
    [copy] = app.queue.resubmit_many([app.queue.cancel(task.id).id]).changed

    assert label(copy) == wanted != ""
    assert found == (wanted if app.keeps("throttled tasks aren't read") else "")


# --- keys


@over()
def test_a_key_prevents_a_duplicate(app):
    app.deploy()
    first = app.submit({"n": 1}, way="single", unique="key")

    if app.keeps("a task can have a key"):
        assert app.submit({"n": 1}, unique="key").id == first.id
    with pytest.raises((BuquetError, TypeError), match=r"key|unique"):
        app.submit({"n": 2}, unique="key")
    assert len(list(app.queue.list())) == 1


@over(FUNCTIONS, (*DIRECT, "command", "commit", "outbox"))
@pytest.mark.parametrize("key", ["unique=True", "idempotency_key='key'"])
def test_equivalent_calls_deduplicate_to_one_task(app, key):
    app.deploy("return user", key, parameters="user, full=False")

    calls = [app.call(1, False), app.call(1), app.call(user=1), app.call(1, full=False)]
    if app.keeps("function defaults apply"):
        calls += [app.submit({"user": 1}), app.submit({"full": False, "user": 1})]

    assert len({each.id for each in calls}) == 1
    assert app.submit({"user": 1, "full": True}, way="single", unique=True).id != calls[0].id


@over(("registry", "site", "flask"), ["name"])
def test_a_call_by_name_may_omit_the_input_or_spell_a_value_in_another_way(app):
    app.deploy(options="unique=True", parameters="n: UUID | None = None")
    key = app.module.UUID(int=0xABC)

    assert app.queue.submit(app.name).id == app.call().id
    assert app.submit({"n": key.hex.upper()}).id == app.call(key).id


@over(["django"], ["single"])
def test_arguments_without_a_name_are_part_of_the_key(app):
    app.deploy(options="unique=True", parameters="n, /, m=0, *rest, **more")
    calls = [((1,), {}), ((1,), {"n": 2}), ((2,), {}), ((1, 0, 2), {}), ((1,), {"rest": [2]})]

    assert len({app.call(*args, **kwargs).id for args, kwargs in calls * 2}) == len(calls)
    assert app.call(1, 0).id == app.call(1).id


@over(["django"], DIRECT)
def test_a_key_belongs_to_one_function(app):
    app.deploy(name="other")
    other = app.submit(unique="key")
    shared = app.submit(unique="key", idempotency_scope="shop")
    app.deploy()

    assert app.submit(unique="key").id != other.id
    with pytest.raises(BuquetError, match="belongs to task"):
        app.submit(unique="key", idempotency_scope="shop", on_conflict="raise")
    assert app.queue.get(shared.id).name == other.name


@over(submit=DIRECT)
@pytest.mark.parametrize(
    "key",
    [
        {"unique": True},
        {"idempotency_key": "key"},
        pytest.param({"unique": True, "idempotency_scope": "shop"}, marks=pytest.mark.long),
        pytest.param({"unique": "key", "on_conflict": "debounce"}, marks=pytest.mark.long),
    ],
    ids=["input", "key", "scope", "debounce"],
)
def test_a_key_survives_a_rename(app, key):
    app.deploy(name="old")
    first = app.submit({"n": 1}, **key)
    app.deploy(options=f"aliases=[{app.name!r}]")

    assert app.submit({"n": 1}, **key).id == first.id
    assert app.run(first)[0].result() == 1


@over(submit=["name"])
def test_a_former_name_has_the_options_and_keys_of_its_function(app):
    former = f"{app.module_name}.old"
    app.deploy(options=f"aliases=[{former!r}], unique=True, {OPTIONS}")
    first = app.submit({"n": 1})
    app.name = former

    assert app.submit({"n": 1}).id == first.id
    assert terms(app.submit({"n": 2})) == (7, 4, 2 * HOUR)


@over(submit=DIRECT)
@pytest.mark.parametrize("on_conflict", ["debounce", "replace"])
def test_a_replacement_does_not_inherit_dependencies(app, on_conflict):
    app.deploy()
    dependency = app.submit(delay=HOUR)
    app.submit({"n": 1}, unique="key", depends_on=dependency.id)

    with pytest.raises(BuquetError, match="different dependencies"):
        app.submit({"n": 2}, unique="key", on_conflict=on_conflict)


# --- transactions


@over(DJANGO, ["commit"])
def test_a_dependency_that_was_rolled_back_keeps_no_other_task_from_being_stored(app, caplog):
    app.deploy()
    assert not app.keeps("a missing dependency is raised")
    called = []

    with transaction.atomic():
        with transaction.atomic():
            gone = submit_on_commit(app.prepare({"n": 1}))
            transaction.set_rollback(True)
        orphan = submit_on_commit(app.prepare({"n": 2}, depends_on=gone))
        unrelated = submit_on_commit(app.prepare({"n": 3}))
        transaction.on_commit(lambda: called.append(True))

    assert [task.id for task in app.queue.list()] == [unrelated]
    assert called == [True]
    [error] = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert orphan in error
    assert gone in error
    with pytest.raises(UnknownDependency):  # without a transaction, the caller can be told
        submit_on_commit(app.prepare({}, depends_on=gone))
