"""A site's defaults, limits and included registries hold for each way to declare a task."""

import pytest

from buquet import ConfigurationError, Limit
from tests.contract.ways import over

ON_DJANGO = ("site", "django")

INCLUDED = """
    library = Registry(max_retries=9, queue_name="library")
    library.bind(connect("memory:"))
    tasks.include(library)
    heard = []
    library.on_startup(lambda: heard.append("startup"))
    library.on_success(lambda task: heard.append(task.task_type))
    late = library.task("late")(lambda: "done")
"""


@over(("registry", "site", "flask"), ["single"], ["drain", "immediate"])
def test_an_included_registry_is_served_with_its_own_defaults_and_hooks(app):
    app.deploy(above=INCLUDED)

    own, late = app.run(app.submit(), app.module.late.submit())

    assert (own.max_retries, late.max_retries, late.result()) == (3, 9, "done")
    assert app.module.heard == ["startup", "late"]


@over(["site"], ["single"])
def test_an_included_registry_follows_its_site_into_a_test(app, request):
    app.deploy(above=INCLUDED + "    library.bind(tasks.queue); tasks.bind(tasks.queue)")
    queue = request.getfixturevalue("buquet_queue")

    assert queue.get(app.module.late.submit().id).max_retries == 9
    with pytest.raises(ConfigurationError, match=r"tasks\.include\(other\)"):
        app.module.Registry().include(app.module.tasks)


@over(ON_DJANGO, ["single", "many", "commit", "outbox", "command"])
def test_the_options_of_a_site_take_the_defaults_of_a_registry(app):
    site = {"retry_on": KeyError, "priority": 4}
    app.deploy("raise (KeyError if n else ValueError)", site=site)

    final, retried = app.run(app.submit(), app.submit({"n": 1}, priority=0))

    assert (final.status, final.priority) == ("failed", 4)
    assert (retried.status, retried.priority) == ("pending", 0)

    app.deploy("raise ValueError", "retry_on=ValueError", site=site)
    assert app.run(app.submit())[0].status == "pending"


@over(ON_DJANGO, ["single"])
def test_a_limit_of_a_site_holds_for_its_functions(app):
    app.deploy(site={"limit": Limit("api", rate="1/h")})

    tasks = app.run(app.submit(), app.submit())

    assert sorted(task.status for task in tasks) == ["completed", "pending"]


@over(submit=["single"])
def test_an_invalid_payload_inside_a_function_is_retried(app):
    app.deploy("context.queue.submit('other', object())")

    [task] = app.run(app.submit())

    assert (task.status, task.attempt) == ("pending", 1)
    assert task.last_error.startswith("InvalidPayload")


@over(ON_DJANGO, ["single"])
@pytest.mark.parametrize("rival", ["tasks.task(limit=ONE)", "tasks.options(limit=ONE)\n@task"])
def test_two_definitions_of_one_limit_are_refused(app, rival):
    above = f"ONE = Limit('api', concurrency=1)\n@{rival}\ndef rival(): ..."
    app.deploy(options="limit=Limit('api', concurrency=50)", above=above)

    with pytest.raises(ConfigurationError, match="share the limit 'api', but define it different"):
        app.run()


@over(["django"], ["single"], ["thread"])
def test_a_function_that_is_imported_later_waits_if_its_limit_differs(app):
    app.deploy()
    app.worker.task("rival", limit=Limit("api", concurrency=1))(lambda input: None)
    declare = app.module.tasks.options(limit=Limit("api", concurrency=50))
    app.function = app.module.job = declare(app.function)

    [task] = app.run(app.submit())

    assert task.status == "pending"
    assert "share the limit 'api'" in str(task.history[-1].details) + str(task.last_error)
