"""A registry that includes others, and the registries whose startup hooks a worker calls."""

from contextlib import nullcontext

import pytest
from attrs import evolve

from buquet import ConfigurationError, Registry, Worker, connect
from buquet.client.schedule_sync import sync_schedules


def declare(registry, task_type, **options):
    return registry.task(task_type, **options)(lambda: task_type)


def test_nested_registries_keep_their_own_defaults_hooks_and_middleware(queue):
    registries = {name: Registry(max_retries=n) for n, name in enumerate(["app", "mail", "smtp"])}
    app, mail, smtp = registries.values()
    heard = []
    early = declare(smtp, "early")
    app.include(mail)
    worker = Worker(queue, app)
    for includer in (mail, mail, app):  # twice, and by two paths
        includer.include(smtp)
    for name, registry in registries.items():
        registry.on_startup(lambda name=name: heard.append(name))
        registry.on_success(lambda task, name=name: heard.append((name, task.task_type)))
        registry.middleware(lambda _, name=name: heard.append(f"in {name}") or nullcontext())
    functions = declare(app, "own"), declare(mail, "late", aliases=["old"]), early

    assert [each.submit().max_retries for each in functions] == [0, 1, 2]
    assert queue.submit("old").max_retries == 1
    assert worker.drain().done["completed"] == 4
    assert heard[:3] == ["app", "mail", "smtp"]
    assert sorted(heard[3:], key=str) == [
        *[("app", "own"), ("mail", "late"), ("mail", "old"), ("smtp", "early")],
        *["in app", "in mail", "in mail", "in smtp"],
    ]


def test_a_worker_may_be_given_a_registry_that_is_included_too(queue):
    app, mail = Registry(), Registry()
    app.include(mail)
    declare(mail, "send")

    assert Worker(queue, app, mail).task_types == ("send",)


def test_an_included_registry_shares_the_queue_of_its_includer(queue):
    app, mail, unbound, other = Registry(), Registry(), Registry(), connect("memory:")
    mail.bind(other)
    app.include(mail)
    assert mail.queue is other  # the only one so far

    app.bind(queue)
    unbound.include(mail)
    Worker(other, mail)
    assert mail.queue is queue

    mail.bind(other)
    assert app.queue is mail.queue is other


@pytest.mark.parametrize("name", ["send", "post"])
def test_a_clash_of_types_is_refused_and_adds_nothing(name):
    app, middle, mail, rival = Registry(), Registry(), Registry(), Registry()
    declare(app, "send", aliases=["post"])
    app.include(middle)
    middle.include(mail)
    declare(rival, "fine")
    declare(rival, name)

    with pytest.raises(ConfigurationError, match=f"'{name}' is already declared"):
        middle.include(rival)
    with pytest.raises(ConfigurationError, match=f"'{name}' is already declared"):
        declare(mail, name)
    assert (list(app.handlers), middle.handlers, mail.handlers) == (["send"], {}, {})


def test_a_cycle_a_clash_of_schedules_and_a_module_are_refused():
    app, mail, smtp, rival = Registry(), Registry(), Registry(), Registry()
    app.include(mail)
    mail.include(smtp)
    for number, registry in enumerate((smtp, rival)):
        registry.periodic("0 3 * * *", name="nightly")(declare(registry, f"job{number}"))

    for includer in (app, smtp):
        with pytest.raises(ConfigurationError, match="can't include itself"):
            includer.include(app)
    with pytest.raises(ConfigurationError, match="Two schedules are named 'nightly'"):
        app.include(rival)
    with pytest.raises(ConfigurationError, match="takes a Registry, not a value of type module"):
        app.include(pytest)


def test_included_schedules_are_saved_and_become_orphans_without_the_include(queue):
    def deploy(*included):
        app = Registry(name="shop")
        declare(app, "own")
        for each in included:
            app.include(each)
        return sync_schedules(queue, Worker(queue, app).declarations(), prune=True)

    mail = Registry(max_retries=9)
    mail.periodic("0 3 * * *")(declare(mail, "digest"))

    assert [(each.name, each.max_retries) for each in deploy(mail).saved] == [("digest", 9)]
    assert deploy().deleted == ["digest"]


@pytest.mark.parametrize("how", ["drain", "run", "immediate"])
@pytest.mark.parametrize("choice", [{"queue_names": ["mail"]}, {"task_types": ("mail",)}])
def test_a_worker_starts_only_the_registries_that_it_serves(how, choice):
    queue, heard = connect("memory:", immediate=how == "immediate"), []
    registries = {name: Registry(queue_name=name) for name in ("app", "mail", "video", "hooks")}
    app, mail, video, hooks = registries.values()
    app.include(mail)
    app.include(video)
    for name, registry in registries.items():
        registry.on_startup(lambda name=name: heard.append(f"start {name}"))
        registry.on_shutdown(lambda name=name: heard.append(f"stop {name}"))
    send = declare(mail, "mail")
    declare(video, "video")
    worker = Worker(queue, app, hooks, threads=1, check=False)
    worker.settings = evolve(worker.settings, **choice)

    ways = {"drain": worker.drain, "run": lambda: worker.run(burst=True), "immediate": send.submit}
    with queue:
        ways[how]()

    assert heard == [f"{e} {name}" for e in ("start", "stop") for name in ("app", "hooks", "mail")]
