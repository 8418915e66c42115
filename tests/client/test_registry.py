"""Functions as tasks: declared once, submitted like calls, run by workers."""

import json
import pickle
import re
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from attrs import Factory, define

from buquet import (
    ConfigurationError,
    InvalidOptions,
    InvalidPayload,
    PermanentError,
    Queue,
    Registry,
    RetryableError,
    TaskContext,
    TaskStatus,
    Worker,
)
from buquet.concurrency.threads import call_in_thread
from buquet.store import MemoryStore
from buquet.testing.clock import START
from tests.support.helpers import World

HOUR = timedelta(hours=1)


@define
class Address:
    street: str
    number: int = 1


@pytest.fixture
def tasks(queue: Queue) -> Registry:
    tasks = Registry()
    tasks.bind(queue)
    return tasks


def test_arguments_are_stored_by_name_and_given_to_the_function(
    queue: Queue, tasks: Registry
) -> None:
    @tasks.task("greet")
    def greet(name: str, greeting: str = "Hello", **more: Any) -> list[Any]:
        return [greeting, name, more]

    task = greet.submit("Ann", size=3)
    by_hand = queue.submit("greet", {"name": "Bob", "greeting": "Hi"})
    Worker(queue, tasks, check=False).drain()

    assert task.input == {"name": "Ann", "size": 3}
    assert queue.get(task.id).result() == ["Hello", "Ann", {"size": 3}]
    assert queue.get(by_hand.id).result() == ["Hi", "Bob", {}]
    assert greet("Cid") == ["Hello", "Cid", {}]


@Registry().task
def double(number: int) -> int:
    return 2 * number


def test_a_function_that_is_a_task_can_be_sent_to_another_process() -> None:
    assert pickle.loads(pickle.dumps(double)) is double


def test_a_wrong_argument_is_refused_at_the_call_and_nothing_is_stored(
    queue: Queue, tasks: Registry
) -> None:
    @tasks.task
    def add(left: int, right: int) -> int:
        return left + right

    with pytest.raises(TypeError, match=r"add\(\): missing a required argument: 'right'"):
        add.submit(1)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="unexpected keyword argument 'wrong'"):
        add.submit_many([{"left": 1, "right": 2}, {"left": 1, "right": 2, "wrong": 1}])
    with pytest.raises(InvalidPayload, match=r"input\.right is of type complex"):
        add.submit(1, 1j)  # type: ignore[arg-type]

    assert not list(queue.list())


def test_option_passed_as_task_argument_gets_a_hint(tasks: Registry) -> None:
    @tasks.task
    def greet(name: str, delay: int = 0) -> None: ...

    with pytest.raises(TypeError, match=r"'priority'\. If it is .* using\(priority=…\)\.submit"):
        greet.submit("Ann", delay=1, priority=5)  # type: ignore[call-arg]


def test_a_parameter_called_context_gets_the_context_and_is_no_part_of_the_input(
    queue: Queue, tasks: Registry
) -> None:
    @tasks.task
    def attempt(*, context: TaskContext | None = None) -> int:
        assert context is not None
        return context.attempt

    task = attempt.submit()
    Worker(queue, tasks, check=False).drain()

    assert task.input == {}
    assert queue.get(task.id).result() == 1


def test_a_task_without_an_input_calls_its_function_without_arguments(
    queue: Queue, tasks: Registry
) -> None:
    tasks.task("nightly")(lambda region="eu": region)
    task = queue.submit("nightly")  # as `buquet submit -t nightly` does

    Worker(queue, tasks, check=False).drain()

    assert queue.get(task.id).result() == "eu"


def test_wrong_arguments_fail_task_without_internal_traceback(
    queue: Queue, tasks: Registry, caplog: pytest.LogCaptureFixture
) -> None:
    @tasks.task("greet")
    def greet(name: str) -> str:
        return name + 1  # type: ignore[operator]  # a TypeError of its own

    wrong, own = queue.submit("greet", {}), queue.submit("greet", {"name": "Ann"})

    Worker(queue, tasks, check=False).drain()

    assert "InvalidPayload: input does not match the function's parameters: " in (
        queue.get(wrong.id).last_error or ""
    )
    assert (queue.get(own.id).last_error or "").startswith("TypeError: ")
    assert "require_arguments" not in caplog.text
    failed = [each for each in caplog.records if "failed" in each.message]
    assert {each.exc_info is None: "InvalidPayload" in each.message for each in failed} == {
        True: True,
        False: False,
    }


def test_options_of_a_call_win_over_those_of_the_declaration(queue: Queue, tasks: Registry) -> None:
    @tasks.task("mail", ttl=HOUR, priority=5, max_retries=0)
    def mail() -> None: ...

    default, longer = mail.submit(), mail.using(ttl_seconds=7200, priority=1).submit()
    endless, by_name = mail.using(ttl=None).submit(), queue.submit("mail", {})
    at_once = mail.using(ttl_seconds=0).submit()

    due = default.available_at
    assert [task.expires_at for task in (default, longer, endless, by_name, at_once)] == [
        due + HOUR,
        due + 2 * HOUR,
        None,
        due + HOUR,
        due,
    ]
    assert [task.priority for task in (default, longer)] == [5, 1]
    assert default.max_retries == 0


def test_options_can_be_changed_once_more(queue: Queue, tasks: Registry) -> None:
    @tasks.task("mail")
    def mail() -> None: ...

    urgent = mail.using(ttl_seconds=60, headers={"tenant": "7"}, priority=3)

    assert urgent.using(ttl=None).submit().expires_at is None
    longer = urgent.using(ttl=HOUR, headers={"language": "de"}).submit()
    assert longer.expires_at == longer.available_at + HOUR
    assert longer.headers == {"tenant": "7", "language": "de"}
    assert longer.priority == 3


def test_each_of_many_tasks_can_have_options_of_its_own(queue: Queue, tasks: Registry) -> None:
    @tasks.task("mail", priority=5)
    def mail(to: str) -> None: ...

    found = queue.submit_many(
        [mail.prepare("a"), mail.using(priority=7).prepare("b"), ("other", 1, {"ttl": HOUR})],
        max_retries=1,
    )

    assert [task.priority for task in found] == [5, 7, 0]
    assert [task.max_retries for task in found] == [1, 1, 1]
    assert found[2].expires_at == found[2].available_at + HOUR


def test_functions_declared_after_the_worker_was_made_are_run(
    queue: Queue, tasks: Registry
) -> None:
    worker = Worker(queue, tasks, check=False)

    @tasks.task("late")
    def late() -> str:
        return "done"

    task = late.submit()
    worker.drain()

    assert worker.task_types == ("late",)
    assert queue.get(task.id).result() == "done"


def test_a_worker_serves_several_registries_but_one_function_for_each_type(
    queue: Queue, tasks: Registry
) -> None:
    other = Registry()
    tasks.task("a")(lambda: None)
    other.task("b")(lambda: None)
    assert Worker(queue, tasks, other, check=False).task_types == ("a", "b")

    other.task("a")(lambda: None)
    with pytest.raises(ConfigurationError, match="'a' already has a handler"):
        Worker(queue, tasks, other, check=False)
    with pytest.raises(ConfigurationError, match="'a' is already declared"):
        tasks.task("a")(lambda: None)


def test_a_module_that_is_imported_by_two_paths_is_named_by_both():
    tasks, source = Registry(), "@tasks.task('b')\ndef b(): ..."
    exec(source, {"__name__": "shop.jobs", "tasks": tasks})

    with pytest.raises(ConfigurationError, match=r"declared: shop\.jobs\.b\. Give jobs\.b "):
        exec(source, {"__name__": "jobs", "tasks": tasks})


def test_a_registry_that_has_no_queue_says_how_to_give_it_one() -> None:
    task = Registry().task("a")(lambda: None)

    with pytest.raises(ConfigurationError, match=r"bind\(queue\)"):
        task.submit()


def test_functions_that_would_run_nothing_or_lose_arguments_are_refused(tasks: Registry) -> None:
    async def coroutine() -> None: ...

    def generator() -> Any:
        yield 1

    def nameless(one: int, /) -> None: ...

    def variadic(*many: int) -> None: ...

    def method(self: Any, one: int) -> None: ...

    for wrong in (coroutine, generator, nameless, variadic, method):
        with pytest.raises(ConfigurationError, match=wrong.__name__):
            tasks.task(wrong)
    with pytest.raises(TypeError, match="Unknown option 'retries'"):
        tasks.task("a", retries=3)(lambda: None)  # type: ignore[call-overload]
    task = tasks.task("a")(lambda: None)
    with pytest.raises(ConfigurationError, match=r"periodic\(…\) above"):
        tasks.task("b")(task)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"priority": 101}, "priority"),
        ({"concurrency": 0}, "concurrency must be at least 1"),
        ({"rate": "10 per minute"}, "'10 per minute' is not a rate"),
        ({"retry_on": ["OSError"]}, "an exception class, or a list of them"),
        ({"give_up_on": ValueError("x")}, "an exception class, or a list of them"),
        ({"input_schema": Path}, "input_schema can't be"),
        ({"output_schema": list[int]}, r"a method validate\(value\)"),
    ],
)
def test_an_option_that_would_only_fail_in_a_worker_is_refused_at_once(
    tasks: Registry, options: Any, says: str
) -> None:
    with pytest.raises(InvalidOptions, match=says):
        tasks.task("a", **options)(lambda: None)


@pytest.mark.parametrize(
    ("options", "error", "attempts"),
    [
        ({"retry_on": OSError}, ConnectionError("away"), 2),
        ({"retry_on": OSError}, ValueError("wrong"), 1),
        ({"retry_on": OSError}, RetryableError("again"), 2),
        ({"give_up_on": (ValueError,)}, ValueError("wrong"), 1),
        ({"give_up_on": (ValueError,)}, ConnectionError("away"), 2),
        ({"retry_on": OSError, "give_up_on": FileNotFoundError}, FileNotFoundError("f"), 1),
        ({"retry_on": PermanentError}, PermanentError("no"), 1),
    ],
)
def test_the_kind_of_error_decides_whether_an_attempt_is_retried(
    world: World, queue: Queue, options: Any, error: Exception, attempts: int
) -> None:
    worker = Worker(queue, check=False)

    @worker.task("work", max_retries=1, **options)
    def work(input: Any) -> None:
        raise error

    task = queue.submit("work")
    for _ in range(3):
        worker.drain()
        world.clock.advance(minutes=5)

    found = queue.get(task.id)
    assert (found.status, found.attempt) == (TaskStatus.FAILED, attempts)


class Short:
    """Takes texts of up to three characters."""

    def validate(self, value: Any) -> bool:
        return len(value) <= 3


def test_input_that_violates_schema_is_never_stored(queue: Queue, tasks: Registry) -> None:
    @tasks.task("move", input_schema=Address)
    def move(street: str, number: Any = 1) -> None: ...

    Worker(queue, check=False).task("say", input_schema=Short())(print)

    with pytest.raises(InvalidPayload, match=r"not a valid Address: input\.number: invalid value"):
        move.submit("Main Street", number="1")
    with pytest.raises(InvalidPayload, match=r"extra fields found \(town\)"):
        queue.submit("move", {"street": "Main Street", "town": "Paris"})
    with pytest.raises(InvalidPayload, match=r"tasks\[1\]\.input does not match its schema"):
        queue.submit_many([("say", "yes"), ("say", "perhaps")])
    with pytest.raises(InvalidPayload, match="input is not valid: object of type 'int'"):
        queue.submit("say", 5)

    assert not list(queue.list())


@define
class Mail:
    to: list[str]
    labels: set[str] = Factory(set)
    number: int | str = 0
    address: Address | None = None


def mails(**given: Any) -> dict[str, Any]:
    return {"to": [], **given}


@pytest.mark.parametrize(
    ("input", "says"),
    [
        (mails(to="ann@example.org"), "input.to: invalid value for type, expected list"),
        (mails(to={"cc": "bob"}), "input.to: invalid value for type, expected list"),
        (mails(to=["ann", 5]), "input.to[1]: invalid value for type, expected str"),
        (mails(labels="new"), "input.labels: invalid value for type, expected set"),
        (mails(number=1.5), "input.number: invalid value for type, expected int | str"),
        (mails(address="Main Street"), "input.address: expected an object"),
        ("ann@example.org", "input: expected an object"),
    ],
)
def test_schema_rejects_values_of_the_wrong_type(queue: Queue, input: Any, says: str) -> None:
    Worker(queue, check=False).task("send", input_schema=Mail)(print)

    with pytest.raises(InvalidPayload, match=re.escape(says)):
        queue.submit("send", input)

    queue.submit("send", mails(to=["ann"], labels=["new"], number="5", address={"street": "Main"}))


def test_output_that_violates_schema_fails_the_task(queue: Queue) -> None:
    worker = Worker(queue, check=False)
    worker.task("say", output_schema=Short())(lambda input: input * 2)
    good, bad = queue.submit("say", "a"), queue.submit("say", "ab")

    worker.drain()

    assert queue.get(good.id).result() == "aa"
    assert "output does not match its schema" in (queue.get(bad.id).last_error or "")


@pytest.mark.long
def test_a_function_has_the_type_of_its_module_when_its_file_is_run(
    tmp_path: Path,
) -> None:
    code = """
import json
import pickle
from buquet import Registry
tasks = Registry()

@tasks.task
def work(): ...

print(json.dumps(work.task_type))
"""
    (tmp_path / "shop").mkdir()
    for path in ("jobs.py", "shop/jobs.py"):
        (tmp_path / path).write_text(code)
    ways = (["jobs.py"], ["-m", "shop.jobs"])

    types = [
        json.loads(subprocess.check_output([sys.executable, *way], cwd=tmp_path, text=True))
        for way in ways
    ]

    assert types == ["jobs.work", "shop.jobs.work"]


def test_a_schedule_refuses_a_task_whose_key_its_runs_would_ignore(tasks: Registry) -> None:
    @tasks.task("import", unique=True, priority=2, ttl=timedelta(hours=1))
    def import_rows() -> None: ...

    with pytest.raises(ConfigurationError, match="can't have 'unique', which task 'import'"):
        tasks.periodic("@daily")(import_rows)

    assert not tasks.schedules


def test_each_queue_of_a_worker_knows_the_options_of_its_tasks(tasks: Registry) -> None:
    tasks.task("remind", ttl=HOUR, max_retries=0)(lambda: None)
    first, second = World().queue(), World().queue()
    tasks.bind(first)

    Worker(second, tasks, check=False)
    task = second.submit("remind")

    assert (task.expires_at, task.max_retries) == (START + HOUR, 0)
    assert tasks.queue is first


def test_bind_reaches_the_includer_after_a_worker_has_bound_the_included_registry():
    top, mail, queue = Registry(), Registry(), World().queue()
    top.include(mail)
    Worker(queue, mail)

    mail.bind(queue)

    assert top.queue is queue


def test_named_queues_are_looked_up_while_another_thread_declares_tasks() -> None:
    queue = Queue(MemoryStore())
    tasks = Registry()
    tasks.bind(queue)

    def declare_tasks() -> None:
        for number in range(400):
            tasks.task(f"task-{number}")(lambda: None)

    declaring = call_in_thread(declare_tasks, name="test")
    while not declaring.done():
        queue.inspector.queue_by_type(())
    declaring.result()

    assert len(queue.inspector.queue_by_type(())) == 400
