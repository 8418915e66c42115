"""The pages about tasks on the admin site."""

import re
from collections.abc import Iterator
from types import ModuleType

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.test import Client, override_settings
from django.urls import path

from buquet import Queue, RescheduleError, TaskStatus, Worker
from buquet.contrib.django import get_queue
from tests.contrib.django.project.outbox import as_in_test_case
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import add, note
from tests.docs.reading import ROOT, blocks, python_under

HOME = "/admin/buquet/task/"


@pytest.fixture(scope="module", autouse=True)
def _tables() -> None:
    call_command("migrate", verbosity=0)


@pytest.fixture(autouse=True)
def queue() -> Iterator[Queue]:
    """The queue of the site, in a transaction that is rolled back."""
    options = {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:"}}
    with override_settings(TASKS={"default": options}), as_in_test_case():
        yield get_queue()


def client(*permissions: str, **options: bool) -> Client:
    """The browser of somebody on the staff."""
    user = User.objects.create_user("ann", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    browser = Client(**options)
    browser.force_login(user)
    return browser


def test_the_index_of_the_admin_site_leads_to_the_tasks(queue: Queue) -> None:
    queue.submit("send_email", {"to": "bob"})
    browser = client("view_task")

    assert f'href="{HOME}"' in browser.get("/admin/").text
    page = browser.get(HOME, follow=True)

    assert "send_email" in page.text
    assert "send_email" in browser.get(f"{HOME}default/report").text
    assert "Django administration" in page.text
    assert browser.get(f"{HOME}style.css")["Content-Type"].startswith("text/css")


@pytest.mark.parametrize("page", ["", "style.css", "script.js"])
def test_each_view_has_a_name_for_middleware_to_read(page) -> None:
    assert client("view_task").get(HOME + page).resolver_match.func.__name__


def test_an_ordered_task_shows_its_key_and_links_to_its_blocker() -> None:
    first, second = (add.using(order_key="account=7").enqueue(1, 2) for _ in range(2))

    page = client("view_task").get(f"{HOME}default/tasks/{second.id}").text

    assert "account=7" in page
    assert f"default/tasks/{first.id}" in page


def test_tasks_are_shown_by_the_functions_that_they_call() -> None:
    result = add.enqueue(1, 2)
    browser = client("view_task")

    path = "tests.contrib.django.project.shop.tasks.add"
    assert f">{path}</a>" in browser.get(f"{HOME}default/tasks").text.replace("<wbr>", "")
    page = browser.get(f"{HOME}default/tasks/{result.id}").text
    assert f"{path} {result.id[:8]}" in page
    assert "django:default" in page


def test_tasks_are_chosen_by_the_functions_that_they_call(queue: Queue) -> None:
    add.enqueue(1, 2)
    note.enqueue("x")
    queue.submit("shop.pay")
    browser = client("change_task")

    def found(name: str, status: str = "") -> int:
        page = browser.get(f"{HOME}default/tasks", {"type": name, "status": status}).text
        return page.count('name="id"')

    assert found("*.shop.tasks.add") == 1
    assert found("django:default") == 2
    assert found("shop.*") == 1
    assert found("*.add", "failed") == 0
    browser.post(f"{HOME}default/change", {"which": "all", "type": "*.add", "do": "cancel"})
    assert [task.input["args"] for task in queue.list(status="cancelled")] == [[1, 2]]


def test_user_without_view_permission_sees_no_tasks() -> None:
    assert Client().get(HOME).url.startswith("/admin/login/")  # type: ignore[attr-defined]
    browser = client()

    assert HOME not in browser.get("/admin/").text
    assert browser.get(HOME).status_code == 403


def test_view_only_user_cannot_change_tasks(queue: Queue) -> None:
    task = queue.submit("send_email", {"to": "bob"})
    browser = client("view_task")

    page = browser.get(f"{HOME}default/tasks/{task.id}")
    assert "bob" in page.text
    assert "Cancel" not in page.text
    answer = browser.post(f"{HOME}default/change", {"id": task.id, "do": "cancel"})

    assert answer.status_code == 403
    assert queue.get(task.id).status is TaskStatus.PENDING


def test_change_records_the_user_and_requires_csrf_token(queue: Queue) -> None:
    task = queue.submit("send_email", {"to": "bob"})
    browser = client("change_task", enforce_csrf_checks=True)
    form = {"id": task.id, "do": "cancel"}
    assert browser.post(f"{HOME}default/change", form).status_code == 403

    page = browser.get(f"{HOME}default/tasks/{task.id}")
    found = re.search(r'class="change"><input type="hidden" name="(\w+)" value="(\w+)"', page.text)
    assert found is not None
    answer = browser.post(f"{HOME}default/change", form | {found[1]: found[2]})

    assert answer.url == f"../default/tasks/{task.id}"  # type: ignore[attr-defined]
    assert queue.get(task.id).cancelled_by == "ann"


def test_bulk_change_applies_after_confirmation(queue: Queue) -> None:
    tasks = [queue.submit("send_email", number) for number in range(3)]
    browser = client("change_task")
    form = {"id": [task.id for task in tasks], "do": "cancel"}

    page = browser.get(f"{HOME}default/change", form)
    assert "Cancel 3 tasks?" in page.text
    browser.post(f"{HOME}default/change", form)

    assert [task.status for task in queue.list()] == [TaskStatus.CANCELLED] * 3


def test_queues_of_several_backends_are_shown_each_once() -> None:
    one, other = (
        {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:", "max_retries": n}} for n in (1, 2)
    )
    with override_settings(TASKS={"default": one, "same": other}):
        browser = client("view_task")

        assert browser.get(f"{HOME}default").status_code == 200
        assert browser.get(f"{HOME}same").status_code == 404


def test_the_dashboard_is_mounted_elsewhere_as_its_page_says(queue: Queue) -> None:
    task = queue.submit("send_email")
    urls = ModuleType("urls")
    exec(blocks(ROOT / "docs" / "dashboard.md", "python")[1], vars(urls))
    browser = client(enforce_csrf_checks=True)

    with override_settings(ROOT_URLCONF=urls):
        assert browser.get("/tasks/").status_code == 302
        User.objects.update(is_superuser=True)
        assert "send_email" in browser.get("/tasks/queue").text
        browser.post(
            "/tasks/queue/change",
            f"id={task.id}&do=cancel",
            content_type="application/x-www-form-urlencoded",
            headers={"Sec-Fetch-Site": "same-origin"},
        )

    assert queue.history(task.id)[-1].by == "ann"


@pytest.fixture
def _migration_guide():
    urls = ModuleType("urls")
    (site,) = python_under(ROOT / "docs/dashboard.md", "The admin site")
    (view,) = python_under(ROOT / "docs/migrating.md", "Polling from a view")
    exec(f"{view}\n{site}", vars(urls))
    urls.urlpatterns = [
        path("admin/", admin.site.urls),
        path("staff/", urls.site.urls),
        path("state/<task_id>", urls.task_state),
    ]
    with override_settings(ROOT_URLCONF=urls):
        yield


@pytest.mark.usefixtures("_migration_guide")
def test_the_pages_of_a_custom_admin_site_stay_on_it(queue: Queue) -> None:
    queue.submit("send_email")

    page = client("view_task").get("/staff/buquet/task/", follow=True).content.decode()

    assert "send_email" in page
    assert re.findall('"/admin/[^"]*', page) == []


@pytest.mark.usefixtures("_migration_guide")
def test_a_view_polls_progress_and_result(queue: Queue) -> None:
    url, worker = f"/state/{queue.submit('job').id}", Worker(queue, check=False)

    @worker.task("job")
    def job(input, context):
        context.report_progress(0.5, data=[30])
        worker._run.heartbeat.beat()
        return Client().get(url).json()

    assert Client().get(url).json() == {"status": "pending", "done": False}
    worker.drain()

    running = {"status": "running", "done": False, "fraction": 0.5, "data": [30]}
    assert Client().get(url).json() == {"status": "completed", "done": True, "result": running}
    assert Client().get("/state/nonsense").status_code == 404


@pytest.mark.usefixtures("_migration_guide")
def test_a_view_keeps_the_progress_of_a_task_that_waits_to_resume(queue: Queue) -> None:
    url, worker = f"/state/{queue.submit('job').id}", Worker(queue, check=False)

    @worker.task("job")
    def job(input, context):
        context.report_progress(0.5, data=[30])
        raise RescheduleError(delay_seconds=3600)

    worker.drain()

    waiting = {"status": "pending", "done": False, "fraction": 0.5, "data": [30]}
    assert Client().get(url).json() == waiting
