"""The worker of a Django project or a Flask app serves its Celery tasks beside the native ones."""

import json
from http.cookiejar import CookieJar
from urllib.parse import urlsplit
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from tests.contrib.celery.processes.projects import APPS, PATIENCE_SECONDS, Project
from tests.contrib.celery.processes.stores import running_store
from tests.support.marks import heavy
from tests.support.processes import await_true

pytestmark = pytest.mark.long

MANAGE = str(APPS / "manage.py")


@pytest.fixture
def django_project(request, tmp_path, kind):
    with (
        running_store(request, kind, tmp_path) as store,
        Project(tmp_path, "proj.shell", store.url, **store.variables) as project,
    ):
        yield project


def run_without_app(project, *arguments):
    """Run a command as cron would, in a process that can't import the project."""
    command = ["-m", "buquet", "--url", project.url, *arguments]
    return project.run(*command, PYTHONPATH="", BUQUET_URL="").stdout


def dashboard_page(project, task_id):
    dashboard = project.start("-m", "buquet", "dashboard", "--port=0", PYTHONPATH="")
    dashboard.await_log("Open this link")
    link = next(word for word in dashboard.log.split() if word.startswith("http://127.0.0.1"))
    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor(CookieJar()))
    with browser.open(link, timeout=PATIENCE_SECONDS) as home:
        queue_page = urlsplit(home.url)._replace(query="").geturl().rstrip("/")
    with browser.open(f"{queue_page}/tasks/{task_id}", timeout=PATIENCE_SECONDS) as page:
        return page.read().decode()


@pytest.mark.parametrize("kind", ["sqlite", "seaweed", "postgres"])
def test_django_project_runs_its_celery_tasks_and_cron_expires_a_late_call(django_project):
    project = django_project
    late = project.send("tasks.send_code.s('ada@example.org', code='XK-4711').set(expires=1)")
    [stored] = project.tasks_of(late)
    await_true(lambda: project.queue.now() > stored.expires_at)

    run_without_app(project, "sweep")

    expired = json.loads(run_without_app(project, "list", "--status", "expired", "--json"))
    assert [(task["id"], task["name"]) for task in expired] == [(stored.id, "shop.tasks.send_code")]
    assert project.result(late) == ("REVOKED", "TaskRevokedError")
    page = dashboard_page(project, stored.id)
    assert "ada@example.org" in page
    assert "XK-4711" in page

    worker = project.start(MANAGE, "buquet", "worker")
    own = project.send("tasks.add.s(2, 3)")
    shared = project.send("app.signature('library.tasks.shout', ['hello'])")
    native = project.evaluate("tasks.add_natively.submit(4, 5).id")

    assert project.await_result(own) == ("SUCCESS", 5)
    assert project.await_result(shared) == ("SUCCESS", "HELLO")
    # A fork would copy whatever locks and connections a native task had in that process.
    assert project.await_event("added natively")["pid"] != worker.popen.pid
    sent_by_native = project.queue.wait(native, timeout=PATIENCE_SECONDS).output
    assert project.await_result(sent_by_native) == ("SUCCESS", 9)
    project.await_event("stock counted", place="shelf 7", number=2)
    worker.stop()
    assert not project.events("code sent")
    assert "ERROR" not in worker.log


@pytest.mark.parametrize("kind", ["sqlite"])
def test_burst_runs_the_celery_call_of_a_native_task(django_project):
    native = django_project.evaluate("tasks.add_natively.submit(4, 5).id")

    django_project.start(MANAGE, "buquet", "worker", "--burst", "--processes=2").wait()

    assert django_project.result(django_project.queue.get(native).output) == ("SUCCESS", 9)


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize(
    "command",
    [
        pytest.param([MANAGE, "buquet", "worker", "--processes=2"], id="manage.py"),
        pytest.param(["-m", "buquet", "worker", "proj.celery:app.worker"], id="app.worker"),
    ],
)
def test_other_worker_commands_serve_a_django_project(django_project, command):
    django_project.start(*command)

    own = django_project.send("tasks.add.s(2, 3)")
    shared = django_project.send("app.signature('library.tasks.shout', ['hello'])")

    assert django_project.await_result(own) == ("SUCCESS", 5)
    assert django_project.await_result(shared) == ("SUCCESS", "HELLO")
    django_project.await_event("stock counted", place="shelf 7")


@pytest.mark.parametrize(
    "options", [pytest.param([], id="one"), heavy(["--processes=2"], id="processes")]
)
def test_flask_worker_serves_celery_tasks(tmp_path, options):
    url = f"sqlite:///{tmp_path / 'queue.db'}"
    with Project(tmp_path, "flask_browser", url, BUQUET_URL="", SITE_QUEUE_URL=url) as project:
        project.start("-m", "flask", "--app", "flask_site", "buquet", "worker", *options)

        ids = project.evaluate("browser.post('/greet/Ada').json")
        project.await_idle()

        assert project.queue.get(ids["native"]).output == "Hello, Ada"
        for name in ("plain", "isolated", "bare"):
            result = project.evaluate(f"browser.get('/result/{ids[name]}').json")
            assert result == {"state": "SUCCESS", "value": "Hello, Ada"}
