"""A queue is seen, paused and resumed by its name, however its functions are declared and run."""

import json

import pytest

from buquet import InvalidOptions
from tests.contract.ways import RUN, over

WITH_OTHER_QUEUES = ("worker", "registry", "site", "flask")


def deploy(app, queue_name):
    if app.declared == "django":
        app.deploy()
        app.function = app.function.using(queue_name=queue_name)
    else:
        app.deploy(options=f"queue_name={queue_name!r}")


def command(app, *arguments):
    """Only a site's command line knows the functions by itself."""
    is_plain = app.declared in ("worker", "registry")
    return app.command(*["--app", f"{app.module_name}:worker"] * is_plain, *arguments)


@over(submit=["single"], run=[each for each in RUN if each != "isolated"])
def test_the_pause_of_a_queue_needs_no_worker_and_holds_only_that_queue(app):
    deploy(app, "mail")
    command(app, "pause", "--queue-name", "mail", "--queue-name", "default")

    [task] = app.run(app.submit())
    assert task.status == "pending"

    command(app, "resume", "--queue-name", "mail")
    assert [each.status for each in app.run_later(task)] == ["completed"]
    assert list(app.queue.paused()) == ["queue default"]


@over(submit=["single"])
def test_views_and_pauses_follow_a_function_to_its_new_queue(app):
    def seen(name):
        counts = json.loads(command(app, "stats", "--json", "--queue-name", name))["by_name"]
        expired = command(app, "list", "-s", "expired", "--queue-name", name, "--fields", "id")
        return sum(each["ready"] for each in counts), expired.split()

    deploy(app, "mail")
    waits, late = app.submit(), app.queue.mark_expired(app.submit().id)
    assert seen("mail") == (1, [late.id])

    deploy(app, "default")
    home = "mail" if app.declared == "django" else "default"  # Django stores the name
    assert seen(home) == (1, [late.id])

    app.queue.pause(queue_name=home)
    assert app.run(waits)[0].status == "pending"
    app.queue.resume(queue_name=home)
    app.queue.pause(queue_name={"mail", "default"} - {home})
    assert app.run(waits)[0].status == "completed"


@over(declare=WITH_OTHER_QUEUES, submit=["single", "many", "name", "commit", "outbox"], run=RUN)
def test_a_call_in_another_queue_has_the_options_and_the_pause_of_its_function(app):
    body = "return context.task.name, context.task.queue_name"
    app.deploy(body, "other_queues=['bulk'], ttl=600, unique=True")
    app.queue.pause(app.name)

    [task] = app.run(app.submit(queue_name="bulk"))
    assert (task.status, task.expires_at is None) == ("pending", False)
    assert app.submit().id == task.id

    app.queue.resume()
    assert app.run_later(task)[0].output == [app.name, "bulk"]


@over(declare=WITH_OTHER_QUEUES, submit=["single", "many", "name", "commit", "outbox"])
def test_a_misspelt_queue_is_refused_at_the_call(app):
    app.deploy(options="other_queues=['bulk']")

    with pytest.raises(InvalidOptions, match=r"no queue 'blk'. Valid queues: default, bulk"):
        app.submit(queue_name="blk")
    assert list(app.queue.list()) == []


@over(declare=["registry", "site", "flask"], submit=["single"], run=["drain", "thread", "isolated"])
def test_workers_serve_only_their_queue_of_those_that_all_functions_have(app):
    app.deploy(defaults="other_queues=['bulk']", site={"other_queues": ["bulk"]})
    own, bulk = app.submit(queue_name="default"), app.submit(queue_name="bulk")

    app.serve(queue_names=["bulk"])
    assert [task.status for task in app.run(own, bulk)] == ["pending", "completed"]

    app.serve(queue_names=["default"])
    bulk = app.submit(queue_name="bulk")
    assert [task.status for task in app.run(own, bulk)] == ["completed", "pending"]


@over(declare=["django"], submit=["many"])
def test_a_task_of_django_chooses_its_queue_only_in_djangos_way(app):
    app.deploy(site={"other_queues": ["mail"]})

    with pytest.raises(InvalidOptions, match="its own using"):
        app.submit(queue_name="mail")
    assert app.submit(way="single", queue_name="mail").task_type == "django:mail"
