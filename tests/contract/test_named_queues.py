"""A queue is seen, paused and resumed by its name, however its functions are declared and run."""

import json

from tests.contract.ways import RUN, over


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
