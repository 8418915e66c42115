"""The `django` benchmark group."""

import pytest
from attrs import astuple

from scripts.bench import django
from scripts.bench.django_project import Project, deployed
from scripts.bench.django_rows import BUQUET, CELERY_API, CONCURRENCY, Row
from scripts.bench.django_stores import Stores
from scripts.bench.django_trials import Kill, kill_and_replace, speed_trial
from scripts.bench.groups import WORKLOADS
from scripts.bench.settings import Settings

ON_SQLITE = Row("sqlite", BUQUET)


@pytest.fixture
def project(tmp_path):
    """A project without workers, whose notes the test writes."""
    return Project(ON_SQLITE, tmp_path, "unused")


@pytest.mark.parametrize(
    ("name", "trial", "rows"),
    [
        (
            "django.speed.postgres",
            django.speed,
            [
                "buquet, PostgreSQL",
                "buquet, celery-api, PostgreSQL",
                "django-tasks-db, PostgreSQL",
                "django-q2, PostgreSQL",
                "procrastinate, PostgreSQL",
                "pgqueuer, PostgreSQL",
                "potatoq, PostgreSQL",
            ],
        ),
        ("django.kill.redis.celery-threads", django.kill, ["celery, threads, Redis"]),
    ],
)
def test_name_selects_a_trial_and_its_rows(name, trial, rows):
    selected = WORKLOADS[name].keywords

    assert selected["trials"] == [trial]
    assert [row.name for row in selected["rows"]] == rows


def test_only_the_chosen_queues_are_installed_and_measured(monkeypatch):
    installed = []
    monkeypatch.setattr(django, "installed", installed.append)
    settings = Settings(queues=("potatoq", "buquet"))
    on_sqlite = WORKLOADS["django.speed.sqlite"]

    names = on_sqlite(settings, trials=[lambda rows, *_: (row.name for row in rows)])

    assert list(names) == ["buquet, SQLite", "buquet, celery-api, SQLite", "potatoq, SQLite"]
    assert {queue.package for queue in installed} == {"buquet", "potatoq"}


def test_row_without_its_server_is_left_out_with_a_message(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))

    figures = list(WORKLOADS["django.speed.redis.rq"](Settings()))

    assert figures == []
    assert "rq, Redis is left out" in capsys.readouterr().err


def test_repeated_task_counts_once_and_half_written_note_is_ignored(project, tmp_path):
    (tmp_path / "busy.finished").write_text("0 1 2 3\n1 1 2 4\n0 1 5 6\n2 1 2")

    assert [task.finished_at for task in project.finished("busy")] == [3, 4]


def test_task_that_finishes_after_the_wait_does_not_count_as_recovered(project, tmp_path):
    notes = [f"{number} 0 0 {100 + 10 * number}\n" for number in range(CONCURRENCY)]
    (tmp_path / "killed.finished").write_text("".join(notes))

    assert Kill(project, killed_at=95).recovery_seconds(patience=20) == [5, 15]


@pytest.mark.heavy
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
@pytest.mark.parametrize("queue", [BUQUET, CELERY_API], ids=lambda queue: queue.app)
def test_speed_trial_runs_all_tasks_and_reports_every_metric(queue, store):
    with Stores() as stores, deployed(Row(store, queue), stores) as project:
        speed = speed_trial(project, quiet_tasks=1, busy_tasks=20)

    assert min(astuple(speed)) > 0


@pytest.mark.heavy
def test_kill_trial_counts_only_runs_that_start_after_the_kill():
    with Stores() as stores, deployed(ON_SQLITE, stores) as project:
        kill = kill_and_replace(project)

        assert len(kill.recovery_seconds(patience=120)) == CONCURRENCY
        assert all(task.started_at > kill.killed_at for task in project.finished("killed"))
