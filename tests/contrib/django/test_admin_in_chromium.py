"""The pages about tasks on the admin site of the sample site, in a real browser."""

import re
import shutil
from collections.abc import Iterator

import pytest

from buquet import Queue, connect
from tests.contrib.example_apps import running
from tests.dashboard.bulk_actions import check_bulk_actions
from tests.dashboard.refusals import check_ended_login, check_refused_fields
from tests.docs.reading import ROOT, blocks
from tests.support.chromium import Chromium

pytestmark = pytest.mark.long

STAFF = """
from django.contrib.auth.models import Permission, User

for name, rights in {"ann": ["view_task", "change_task"], "bob": ["view_task"], "eve": []}.items():
    user = User.objects.create_user(name, password="a secret", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=rights))
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Queue]]:
    """The URL of the admin site, and the queue behind it."""
    site = tmp_path_factory.mktemp("django") / "site"
    shutil.copytree(ROOT / "examples" / "django", site, ignore=shutil.ignore_patterns("*.db*"))
    (site / "staff.py").write_text(STAFF)
    migrate, serve = blocks(site / "README.md", "sh")[0].splitlines()[-2:]
    commands = [migrate, "python manage.py shell < staff.py", serve]
    with running("\n".join(commands), site) as server, connect(path=site / "queue.db") as queue:
        assert server.stderr is not None
        listening = (re.search(r"Listening at: (\S+)", line) for line in server.stderr)
        yield next(f"{found[1]}/admin/" for found in listening if found), queue


def log_in(window: Chromium, url: str, name: str) -> None:
    window.forget()
    window.set_screen(1280)
    window.open(url)
    window.type("Username:", name)
    window.type("Password:", "a secret")
    window.press("Enter")
    window.wait_until("document.title.startsWith('Site administration')")
    window.complaints()


def test_user_with_change_permission_changes_tasks_in_admin(
    site: tuple[str, Queue], window: Chromium
) -> None:
    url, queue = site
    tasks = queue.submit_many([("report", None, {"ttl_seconds": 600}) for _ in range(3)])
    log_in(window, url, "ann")

    window.click("Tasks")
    window.click("Pause report")
    assert "Resume" in window.text  # whichever process has made the page
    assert queue.paused()["report"].by == "ann"
    window.click("Resume report")

    window.open(f"{url}buquet/task/default/tasks")
    window.click("all that match the filters")
    window.click("Cancel")
    window.click("Cancel 3 tasks")
    assert "3 tasks cancelled" in window.text
    assert {queue.get(task.id).cancelled_by for task in tasks} == {"ann"}

    pages = [
        "",
        "/tasks",
        f"/tasks/{tasks[0].id}",
        "/report",
        "/schedules",
        "/change?which=all&do=replay",
    ]
    for width, scheme in ((1280, "light"), (1280, "dark"), (390, "light"), (390, "dark")):
        window.set_screen(width, scheme=scheme)
        for page in pages:
            window.open(f"{url}buquet/task/default{page}")
            assert window.faults() == [], (page, width, scheme)
        window.open(f"{url}buquet/task/default/tasks")
        assert ("Changed since" in window.text) == (width > 600)  # a phone has the filters folded


def test_bulk_action_accounts_for_each_task_and_a_reload_changes_nothing(
    site: tuple[str, Queue], window: Chromium
) -> None:
    url, queue = site
    log_in(window, url, "ann")

    check_bulk_actions(window, queue, f"{url}buquet/task/default/tasks")

    queue.archive_many(task_type="bulk")


def test_refused_form_is_shown_again_with_its_error(
    site: tuple[str, Queue], window: Chromium
) -> None:
    url, queue = site
    log_in(window, url, "ann")

    check_refused_fields(window, queue, f"{url}buquet/task/default/tasks")


def test_ended_login_leads_back_to_the_form(site: tuple[str, Queue], window: Chromium) -> None:
    url, queue = site
    log_in(window, url, "ann")

    def enter_password() -> None:
        window.type("Username:", "ann")
        window.type("Password:", "a secret")
        window.press("Enter")
        window.wait_until("document.readyState === 'complete' && document.querySelector('.buquet')")

    check_ended_login(window, queue, f"{url}buquet/task/default/tasks", enter_password)


def test_form_of_an_earlier_login_is_shown_again(site: tuple[str, Queue], window: Chromium) -> None:
    url, queue = site
    task = queue.submit("unlucky")
    log_in(window, url, "ann")
    window.open(f"{url}buquet/task/default/tasks/{task.id}")
    window.run(
        f"document.cookie = 'csrftoken={'x' * 32}; path=/'"
    )  # as a login in another tab does

    window.click("Cancel")
    assert "so nothing was changed" in window.text
    assert queue.get(task.id).status == "pending"
    window.click("Cancel")
    assert queue.archive(task.id).cancelled_by == "ann"


def test_view_only_user_sees_no_action_buttons(site: tuple[str, Queue], window: Chromium) -> None:
    url, queue = site
    task = queue.submit("report")
    log_in(window, url, "bob")

    for page in ("", "/tasks", f"/tasks/{task.id}", "/schedules"):
        window.open(f"{url}buquet/task/default{page}")
        assert "report" in window.text or page == "/schedules"
        assert "read-only" in window.text
        assert not window.run("return document.querySelector('.buquet form[method=post]')")


def test_user_without_view_permission_cannot_reach_tasks(
    site: tuple[str, Queue], window: Chromium
) -> None:
    url, _ = site
    log_in(window, url, "eve")

    assert "permission to view or edit anything" in window.text
    window.open(f"{url}buquet/task/default")
    assert "403 Forbidden" in window.text


@pytest.mark.parametrize(
    ("start", "end", "faults"), [("white", "black", []), ("black", "white", ["contrast 1.0: all"])]
)
def test_contrast_is_measured_at_the_end_of_a_transition(
    window: Chromium, start: str, end: str, faults: list[str]
) -> None:
    link = f"<a style='color: {start}; transition: color 3600s'>all</a>"
    window.open(f"data:text/html,<p class=buquet style='background: white'>{link}")
    window.complaints()  # discard those about an earlier test's pages

    window.run(
        "const link = document.querySelector('a');"
        "getComputedStyle(link).color;"  # a transition needs a computed colour to start from
        "link.style.color = arguments[0]",
        end,
    )

    assert window.faults() == faults
