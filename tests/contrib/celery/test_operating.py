"""Commands and the dashboard understand Celery's calls, although they don't have the app."""

import json
import logging
import re
from contextlib import ExitStack
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID, uuid4

import pytest
from celery import chord, group
from celery.exceptions import ChordError, TaskRevokedError

from buquet import Queue, connect
from buquet.client.celery.calls import CHORD_JOIN
from buquet.contrib.celery import chords
from buquet.core import keys, texts
from buquet.dashboard import Dashboard, budget, description
from buquet.testing import Crash, FaultyStore
from tests.contrib.celery.apps import (
    declare,
    declare_tasks,
    queue_without_app,
    run_all,
    sweep_without_app,
)
from tests.dashboard.browser import TOKEN, open_page
from tests.dashboard.serving import serving
from tests.support.postgres import postgres_server

PICKLE = {"task_serializer": "pickle", "accept_content": ["pickle", "json"]}


@pytest.fixture
def app_in_file(make_app, sqlite_queue):
    """An app whose queue the fixture `cli` opens too."""
    return make_app(sqlite_queue)


def page_of(app, celery_id):
    return open_page(queue_without_app(app), f"/tasks?task={celery_id}")


def follow(app, page, celery_or_task_id):
    [link, *_] = (each["href"] for each in page.elements("a") if celery_or_task_id in each["href"])
    return open_page(queue_without_app(app), link.removeprefix("/queue"))


def declare_report(app):
    return declare(app, "report")(lambda days=7, **more: [days, more])


# --- input from elsewhere


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (None, [7, {}]),
        ({"days": 30}, [30, {}]),
        ([30], [30, {}]),
        (30, [30, {}]),
        ({"args": [30]}, [30, {}]),
        ({"kwargs": {"days": 30}}, [30, {}]),
        ({"days": 30, "args": [1]}, [30, {"args": [1]}]),
        ({"queue": "a", "serializer": "xml"}, [7, {"queue": "a", "serializer": "xml"}]),
    ],
)
def test_submitted_input_becomes_the_arguments(app, given, expected):
    declare_report(app)

    task = queue_without_app(app).submit("report", given)
    app.worker.drain()

    assert app.AsyncResult(task.id).get(timeout=0) == expected


def test_input_of_a_schedule_becomes_the_arguments_also_in_a_retry(app):
    @declare(app, "report", bind=True)
    def report(self, days=7):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return days

    schedules = queue_without_app(app).schedules
    schedules.save("monthly", "report", {"days": 30}, every=30 * 86400)

    run = schedules.trigger("monthly")
    app.worker.drain(retries=True)

    assert app.AsyncResult(run.id).get(timeout=0) == 30


# --- filters


@pytest.mark.parametrize("settings", [{}, PICKLE])
def test_arg_selects_keyword_and_positional_arguments(make_app, sqlite_queue, cli, settings):
    report = declare_report(make_app(sqlite_queue, **settings))
    results = [report.delay(30), report.delay(days=30), report.delay(3), report.delay(other=30)]

    cli("cancel", "--arg", "days=30")

    assert [each.state for each in results] == ["REVOKED", "REVOKED", "PENDING", "PENDING"]


def test_typed_arguments_are_shown_and_found_as_text(app_in_file, cli):
    order = UUID(int=0xABCDEF << 64)
    day = datetime(2026, 12, 24, tzinfo=UTC)
    result = declare_report(app_in_file).delay(day, order=order, price=Decimal("9.90"))

    found = cli("list", "--arg", f"order={order}", "--arg", 'price="9.90"').stdout

    assert len(found.splitlines()) == 1
    assert (
        f"report({day.isoformat()}, order={order}, price=9.90)" in cli("status", result.id).stdout
    )


def test_arg_warns_of_positional_arguments_without_names(app_in_file, cli):
    app_in_file.send_task("report", [30])

    assert "positional arguments of report" in cli("list", "--arg", "days=30").stderr


# --- ids


@pytest.mark.parametrize(
    "celery_id", [None, "report/7", "1234", "2a1563bc52704008b5faadcfdf8e3526"]
)
def test_commands_take_the_id_of_a_call(app_in_file, cli, celery_id):
    result = declare_report(app_in_file).apply_async([30], task_id=celery_id)

    assert "call: report(30)" in cli("status", result.id).stdout
    assert "report(30)" in page_of(app_in_file, result.id).text
    assert cli("cancel", result.id).exit_code == 0
    assert "cancelled" in cli("history", result.id).stdout
    assert cli("replay", result.id).exit_code == 0
    app_in_file.worker.drain()
    assert cli("wait", result.id).stdout.endswith("completed\t[30, {}]\n")


def test_unknown_id_is_not_found(app_in_file, cli):
    declare_report(app_in_file).delay()
    unknown = str(uuid4())

    assert "There is no task" in cli("status", unknown).stderr
    assert page_of(app_in_file, unknown).status == 404


@pytest.mark.parametrize("settings", [{}, PICKLE])
def test_unsent_step_shows_what_it_waits_for(make_app, sqlite_queue, cli, settings):
    app = make_app(sqlite_queue, **settings)
    tasks = declare_tasks(app)
    result = (tasks.echo.s(1) | tasks.add.s(2).set(countdown=60) | tasks.add.s(40)).delay()
    app.worker.drain()

    shown = cli("status", result.id).stdout
    document = json.loads(cli("status", result.id, "--json").stdout)

    [awaited] = app.queue.list("pending")
    assert f"call: add(40)\nwaits_for: {awaited.id}  pending  add(1, 2)" in shown
    assert (document["status"], document["waits_for"]) == ("pending", awaited.id)
    assert "Waits for pending add(1, 2)" in page_of(app, result.id).text


def test_unsent_step_shows_which_earlier_step_has_failed(app):
    tasks = declare_tasks(app)
    result = (tasks.echo.s(1) | tasks.fail.s() | tasks.add.s(40)).delay()
    app.worker.drain()

    text = page_of(app, result.id).text

    assert "Status failed (not sent) Call add(40) Comes after failed fail(1)" in text
    assert "ValueError: out of stock" in text


def test_cancelling_an_unsent_step_leaves_the_earlier_steps(app_in_file, cli):
    tasks = declare_tasks(app_in_file)
    result = (tasks.echo.s(1) | tasks.add.s(2) | tasks.add.s(3)).delay()

    cli("cancel", result.parent.id, "--dry-run")
    assert result.parent.state == "PENDING"
    assert f"cancel {result.parent.id}" in page_of(app_in_file, result.parent.id).text
    assert cli("cancel", result.parent.id).exit_code == 0
    assert app_in_file.AsyncResult(result.id).state == "REVOKED"
    assert "cancelled (not sent)" in cli("status", result.id).stdout
    app_in_file.worker.drain()

    assert tasks.calls == [("echo", 1)]
    assert (result.parent.state, result.state) == ("REVOKED", "REVOKED")


@pytest.mark.parametrize("is_whole", [False, True])
def test_cancelling_unsent_parts_revokes_only_what_follows_them(app_in_file, cli, is_whole):
    echo = declare_tasks(app_in_file).echo
    a, b, c, d, e = (echo.si(name).set(task_id=f"step-{name}") for name in "abcde")
    (echo.si(0) | a | chord([b, c], d) | e).delay()

    cli("cancel", "step-b", *(["step-c"] if is_whole else []))

    revoked = [name for name in "abcde" if app_in_file.AsyncResult(f"step-{name}").ready()]
    assert "".join(revoked) == ("bcde" if is_whole else "bde")


def test_wait_follows_a_chain_to_its_last_step(app_in_file, cli, monkeypatch):
    tasks = declare_tasks(app_in_file)
    result = (tasks.echo.s(1) | chord([tasks.add.s(2)], tasks.total.s())).delay()
    wait = Queue.wait

    def work_and_wait(*args, **options):
        app_in_file.worker.drain()
        return wait(*args, **options)

    monkeypatch.setattr(Queue, "wait", work_and_wait)

    waited = cli("wait", result.id)

    assert (waited.exit_code, waited.stdout.split("\t")[1:]) == (0, ["completed", "3\n"])


@pytest.mark.parametrize("settings", [{}, PICKLE])
def test_group_counts_its_parts_and_is_cancelled_by_its_id(make_app, sqlite_queue, cli, settings):
    app = make_app(sqlite_queue, **settings)
    tasks = declare_tasks(app)
    slow = tasks.echo.s(5).set(countdown=60)
    result = group(tasks.echo.s(1), tasks.fail.s(), slow, slow.clone() | tasks.add.s(9)).delay()
    app.worker.drain()

    text = page_of(app, result.id).text
    assert "1 of 4 completed, 1 failed" in text
    assert "waiting add(9) after pending echo(5)" in text
    assert f"cancel {result.id}" in text
    printed = cli("status", result.id).stdout
    assert "parts: 1 of 4 completed, 1 failed" in printed
    assert "add(9) after pending echo(5)" in printed
    assert cli("cancel", result.id).exit_code == 0
    assert [each.state for each in result] == ["SUCCESS", "FAILURE", "REVOKED", "REVOKED"]


def test_group_is_found_before_it_is_sent_and_after_its_inputs_are_forgotten(app):
    tasks = declare_tasks(app)
    secret = declare(app, "secret", buquet={"forget_input": "ended"})(lambda *_: None)
    result = (tasks.echo.s(1) | group(secret.s(), secret.s())).delay()

    assert "0 of 2 completed" in page_of(app, result.id).text
    app.worker.drain()
    app.queue.archive_many(status="completed", task_type="echo")
    assert "2 of 2 completed" in page_of(app, result.id).text


def test_replaced_call_leads_to_its_replacement(app):
    tasks = declare_tasks(app)

    @declare(app, "split", bind=True)
    def split(self):
        raise self.replace(tasks.echo.s(1).set(countdown=60) | tasks.add.s(2))

    result = split.delay()
    app.worker.drain()

    assert "Waits for pending echo(1)" in page_of(app, result.id).text
    run_all(app)
    assert "add(1, 2) Result 3" in page_of(app, result.id).text


def test_search_of_a_bucket_says_when_it_was_cut_short(app, clock, monkeypatch):
    monkeypatch.setattr(budget, "MAX_STORE_REQUESTS_PER_PAGE", 20)
    tasks = declare_tasks(app)
    result = group(tasks.echo.s(1), tasks.echo.s(2)).delay()
    clock.advance(120)
    for number in range(30):
        app.queue.submit("native", number)

    page = page_of(app, result.id)

    assert "only part of this queue was searched" in page.text
    assert "0 of 2 completed" in follow(app, page, "further=1").text


# --- revoked without the app


@pytest.mark.parametrize("action", ["cancel", "expire", "sweep"])
def test_chain_is_revoked_whoever_ends_its_step(app_with_each_backend, clock, action):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    header = [tasks.add.s(1), tasks.add.s(2)]
    first = tasks.echo.s(1).set(expires=60)
    result = (first | tasks.echo.s() | chord(header, tasks.total.s()) | tasks.echo.s()).delay()
    [task] = app.queue.list()

    if action == "sweep":
        clock.advance(61)
        sweep_without_app(app)
    else:
        queue_without_app(app).change_many(action, [task.id])

    with pytest.raises(TaskRevokedError, match="revoked" if action == "cancel" else "expired"):
        app.AsyncResult(result.id).get(timeout=0.01)
    assert [each.state for each in result.parent.parent] == ["REVOKED", "REVOKED"]


@pytest.mark.parametrize("has_app", [False, True])
def test_chord_is_revoked_whoever_cancels_its_join(app_with_each_backend, has_app):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    result = chord([tasks.echo.s(1)], tasks.total.s() | tasks.echo.s()).delay()

    (app.queue if has_app else queue_without_app(app)).cancel_by_type(CHORD_JOIN)

    with pytest.raises(TaskRevokedError):
        app.AsyncResult(result.id).get(timeout=0.01)


@pytest.mark.parametrize("countdown", [0, 60], ids=["sends the body", "hands over"])
@pytest.mark.parametrize("is_after_check", [False, True])
def test_cancel_of_a_running_join_holds(app, monkeypatch, countdown, is_after_check):
    tasks = declare_tasks(app)
    result = chord([tasks.echo.s(1).set(countdown=countdown)], tasks.add.s([2])).delay()
    finished_header = chords.finished_header

    def cancel_meanwhile(attempt):
        monkeypatch.undo()
        header = finished_header(attempt) if is_after_check else None
        assert queue_without_app(app).cancel(attempt.context.task.id).cancel_requested
        return header if is_after_check else finished_header(attempt)

    monkeypatch.setattr(chords, "finished_header", cancel_meanwhile)
    run_all(app)

    assert tasks.calls == [("echo", 1)]
    with pytest.raises(TaskRevokedError):
        result.get(timeout=0.01)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("how", ["retry", "call", "chord"])
def test_cancel_follows_a_call_that_passes_its_id_on(app, how, is_running):
    check_cancel_follows(app, how, is_running=is_running)


def test_cancel_of_a_running_call_revokes_the_chain_that_replaces_it(app):
    check_cancel_follows(app, "chain", is_running=True)


def check_cancel_follows(app, how, *, is_running):
    tasks = declare_tasks(app)
    later, last = tasks.echo.s(1).set(countdown=60), tasks.add.si(1, 2).set(countdown=60)

    @declare(app, "split", bind=True)
    def split(self, is_first=True):
        if not is_first:
            return
        try:
            if how == "retry":
                raise self.retry(args=[False], countdown=60)
            raise self.replace(
                last if how == "call" else later | last if how == "chain" else chord([later], last)
            )
        finally:
            if is_running:
                queue_without_app(app).cancel(first.id)

    result = (split.s() | tasks.echo.si(9)).delay()
    [first] = app.queue.list()
    app.worker.drain()
    if not is_running:
        assert queue_without_app(app).cancel(first.id).status == "cancelled"

    assert (result.parent.state, result.state) == ("REVOKED", "REVOKED")
    run_all(app)
    assert set(tasks.calls) <= {("echo", 1)}


def test_cancel_of_a_join_that_has_handed_over_cancels_the_latest(app):
    tasks = declare_tasks(app)
    result = chord([tasks.echo.s(1).set(countdown=60)], tasks.total.s()).delay()
    [first] = app.queue.list(task_type=CHORD_JOIN)
    app.worker.drain()
    [latest] = app.queue.list("pending", task_type=CHORD_JOIN)

    report = queue_without_app(app).change_many("cancel", [first.id])

    assert [(task.id, task.status) for task in report.changed] == [(latest.id, "cancelled")]
    assert result.state == "REVOKED"


def test_revoked_chain_runs_after_a_replay(app):
    tasks = declare_tasks(app)
    result = (tasks.echo.s(1) | tasks.add.s(2)).delay()
    [task] = app.queue.list()
    queue = queue_without_app(app)

    queue.cancel(task.id)
    queue.replay(task.id)

    assert "Status waiting" in page_of(app, result.id).text
    app.worker.drain()
    assert result.get(timeout=0) == 3


def test_states_of_revoked_steps_are_pruned(app, clock):
    tasks = declare_tasks(app)
    (tasks.echo.s(1) | tasks.add.s(2)).delay()
    queue_without_app(app).cancel_by_type("echo")
    assert len(list(app.queue.list())) == 2

    clock.advance(days=2)
    app.worker.run(burst=True)

    assert list(app.queue.list()) == []


# --- chords


@pytest.mark.parametrize("settings", [{}, PICKLE])
def test_waiting_chord_counts_and_links_all_its_parts(make_app, settings):
    app = make_app(**settings)
    tasks = declare_tasks(app)
    parts = [tasks.echo.s(number).set(countdown=60 if number >= 5 else 0) for number in range(35)]
    result = chord(parts, tasks.total.s()).delay()
    app.worker.drain()

    pages = [page_of(app, each) for each in (result.id, result.parent.id)]

    [join] = app.queue.list("pending", task_type=CHORD_JOIN)
    assert [page.url for page in pages] == [f"/queue/tasks/{join.id}"] * 2
    assert "5 of 35 completed" in pages[0].text
    assert "chord(35 parts) | total()" in pages[0].text
    for part in app.queue.list(task_type="echo"):
        assert f"tasks/{part.id}" in pages[0].html
    part_page = follow(app, pages[0], part.id)
    assert follow(app, part_page, result.parent.id).url == pages[0].url


def test_failed_chord_is_a_failed_task_that_can_be_replayed(app_in_file, cli):
    app = app_in_file
    tasks = declare_tasks(app)
    stock = []
    take = declare(app, "take")(lambda *_: stock.pop())
    result = chord([tasks.echo.s(1), take.s() | tasks.add.s(0)], tasks.total.s()).delay()
    app.worker.drain()

    page = page_of(app, result.id)
    assert isinstance(result.result, ChordError)
    assert "Status failed" in page.text
    failed_id = result.parent.results[1].id
    assert f"Dependency {failed_id} raised IndexError('pop from empty list')" in page.text
    assert "failed add(0) after failed take()" in page.text
    assert "parts: 1 of 2 completed, 1 failed" in cli("status", result.id).stdout
    assert "badge completed" not in open_page(app.queue, f"/tasks?type={CHORD_JOIN}").html

    stock.append(2)
    assert "replay its failed parts" in page.text
    assert cli("replay", result.parent.id).exit_code == 0
    app.worker.drain()
    assert "Replay this chord" in page_of(app, result.id).text
    assert "Replay this chord" in cli("status", result.id).stderr
    assert cli("replay", result.id).exit_code == 0
    app.worker.drain()
    assert app.AsyncResult(result.id).get(timeout=0) == 3
    assert "Body of completed chord(2 parts)" in page_of(app, result.id).text


# --- what is shown


INTERNALS = ("Timeout ", "timeout", " of 24", "0%", "reply_to", "celery_pruning", "date_done")


def test_call_shows_its_result_or_error_and_no_internals(app_in_file, cli):
    app = app_in_file
    tasks = declare_tasks(app)
    added, failed = tasks.add.delay("a", right="b"), tasks.fail.delay()
    joined = chord([tasks.echo.s(1).set(countdown=60)], tasks.total.s()).delay()
    app.worker.drain()

    ids = [added.id, failed.id, joined.id]
    printed = cli("status", *ids).stdout
    pages = " ".join(page_of(app, each).text for each in ids)
    listed = open_page(app.queue, "/tasks").text

    assert "call: add('a', right='b')\nresult: 'ab'" in printed
    assert "Call add('a', right='b') Result 'ab'" in pages
    assert "add('a', right='b')" in listed
    for text in (printed, pages, listed):
        assert "ValueError: out of stock" in text
        assert [word for word in INTERNALS if word in text] == []


def test_running_call_shows_the_meta_of_its_state(app_in_file, cli):
    app = app_in_file
    shown = []

    @declare(app, "export", bind=True)
    def export(self):
        self.update_state(state="PROGRESS", meta={"rows": 40})
        raise self.retry(countdown=60)

    result = export.delay()
    app.backend.store_result(result.id, {"rows": 7}, "QUEUED")
    shown += [cli("status", result.id).stdout, page_of(app, result.id).text]
    app.worker.drain()
    shown.append(page_of(app, result.id).text)

    assert "state: QUEUED {'rows': 7}" in shown[0]
    assert "State QUEUED {'rows': 7}" in shown[1]
    assert "State RETRY" in shown[2]


@pytest.mark.parametrize(
    ("acks_late", "fate", "attempts"), [(False, "will fail", 1), (True, "will be retried", 2)]
)
def test_killed_call_is_logged_with_its_real_fate(
    make_app, clock, caplog, acks_late, fate, attempts
):
    store = FaultyStore(make_app().queue.store)
    doomed = make_app(Queue(store), task_acks_late=acks_late)
    result = declare(doomed, "charge")(lambda: setattr(store, "is_dead", True)).delay()
    with pytest.raises(Crash):
        doomed.worker.drain()
    app = make_app(Queue(store.store), task_acks_late=acks_late)
    declare(app, "charge")(lambda: None)

    clock.advance(200)
    with caplog.at_level(logging.WARNING):
        run_all(app)

    assert f"was interrupted on attempt 1, and {fate}" in caplog.text
    assert " of 24" not in caplog.text
    assert f"Attempt {attempts} " in page_of(app, result.id).text


def test_worker_announces_the_apps_own_tasks_once(make_app):
    queues = {name: {} for name in ("celery", "a", "b", "c", "d")}
    app = make_app(task_queues=queues)
    for number in range(108):
        declare(app, f"shop.tasks.number_{number}")(lambda: None)
    records = []

    @declare(app, "read")
    def read():
        records.extend(app.queue.store.get(each.key) for each in app.queue.store.list(keys.WORKERS))
        [record] = queue_without_app(app).workers()
        return list(record.task_types), sorted(set(record.queue_by_type.values()))

    result = read.delay()
    app.worker.run(burst=True)

    assert texts.task_types(app.worker.task_types) == "109 task types"
    assert len(records[0].body) < 12_000
    assert result.get() == [sorted(app.worker.task_types), sorted(queues)]


def test_malformed_calls_break_no_page_or_command(app_in_file, cli):
    request = {"chain": [7, {"options": [], "subtask_type": "chord"}], "chord": 1, "group": {}}
    inputs = [None, "x", {"__json__": "[", "queue": 1}, {"args": [1], "request": request}]
    inputs.append({"args": [[], 3], "kwargs": {"result": [[1], [[2, 3], 4]]}})
    for number, input in enumerate(inputs):
        for name in ("echo", CHORD_JOIN):
            task = app_in_file.queue.submit(name, input, headers={"celery_id": str(number)})

            assert page_of(app_in_file, task.id).status == 200
            assert cli("status", task.id).exit_code == 0
            assert cli("cancel", task.id).exit_code == 0
    assert page_of(app_in_file, uuid4()).status == 404


@pytest.mark.long
def test_ids_lead_to_calls_groups_and_chords_in_chromium(app, window):
    tasks = declare_tasks(app)
    later = tasks.echo.s(60).set(countdown=60)
    secret = tasks.echo.s(value="hunter2").set(kwargsrepr="{'value': '***'}")
    chain = (later.clone() | tasks.add.s("<b>step</b>")).delay()
    parts = group(tasks.echo.s(1), secret, later.clone()).delay()
    waiting = chord([tasks.echo.s(1), later.clone()], tasks.total.s()).delay()
    failed = chord([tasks.echo.s(1), tasks.fail.s(7)], secret.clone()).delay()
    app.worker.drain()
    expected = {
        chain.id: ("add('<b>step</b>')", "echo(60)"),
        parts.id: ("completed echo(value='***')", "echo(60)"),
        waiting.id: ("1 of 2 completed", "echo(60)"),
        failed.id: (" raised ValueError('out of stock')", "fail(7)"),
    }

    with serving(Dashboard(queue_without_app(app), token=TOKEN, is_local=True)) as url:
        window.open(f"{url}/?token={TOKEN}")
        for celery_id, (text, link) in expected.items():
            window.set_screen(1280)
            window.open(f"{url}/queue/tasks")
            window.type("Id", celery_id)
            window.click("Show")
            assert text in window.text
            window.set_screen(390, scheme="dark")
            assert window.faults() == []
            html = window.run("return document.documentElement.outerHTML")
            window.click(link)
            assert f"Call {link}" in window.text
            assert "hunter2" not in html + window.text


def test_last_run_of_a_triggered_entry_is_its_call(make_app):
    app = make_app(beat_schedule={"nightly": {"task": "fail", "schedule": 86400}})
    declare_tasks(app)
    app.worker.run(burst=True)

    app.queue.schedules.trigger("nightly")
    app.worker.drain()

    [call] = app.queue.list("failed")
    assert call.id in open_page(queue_without_app(app), "/schedules").html


def test_triggered_call_names_the_user(make_app):
    app = make_app(beat_schedule={"nightly": {"task": "fail", "schedule": 86400}})
    declare_tasks(app)
    app.worker.run(burst=True)
    operator = queue_without_app(app)
    operator.ledger.by = "boss"

    operator.schedules.trigger("nightly")
    app.worker.drain()

    [call] = app.queue.list("failed")
    assert call.history[0].by == "boss"


@pytest.mark.parametrize("options", [{}, {"task_id": "the-night"}])
def test_id_of_a_triggered_entry_leads_to_its_call(make_app, sqlite_queue, cli, options):
    entry = {"task": "fail", "schedule": 86400, "options": options}
    app = make_app(sqlite_queue, beat_schedule={"nightly": entry})
    declare_tasks(app)
    app.worker.run(burst=True)
    trigger = app.queue.schedules.trigger("nightly")
    assert "status: pending" in cli("status", trigger.id).stdout
    assert cli("submit", "--type", "mail", "--depends-on", trigger.id).exit_code == 0

    app.worker.drain()

    [call] = app.queue.list("failed")
    assert open_page(app.queue, f"/tasks/{trigger.id}").url == f"/queue/tasks/{call.id}"
    assert page_of(app, trigger.id).url == f"/queue/tasks/{call.id}"
    assert call.id in open_page(app.queue, "/schedules").html
    assert cli("status", trigger.id[:8]).stdout.startswith(f"id: {call.id}")
    assert cli("wait", trigger.id).exit_code == 1
    assert cli("replay", trigger.id).stdout.startswith(call.id)


def test_wait_follows_a_triggered_entry_that_has_not_been_sent(
    make_app, sqlite_queue, cli, monkeypatch
):
    app = make_app(sqlite_queue, beat_schedule={"nightly": {"task": "fail", "schedule": 86400}})
    declare_tasks(app)
    app.worker.run(burst=True)
    wait = Queue.wait

    def work_and_wait(*args, **options):
        app.worker.drain()
        return wait(*args, **options)

    monkeypatch.setattr(Queue, "wait", work_and_wait)

    assert "out of stock" in cli("wait", app.queue.schedules.trigger("nightly").id).stdout


@pytest.mark.parametrize("typed", ["report[{}]", "Task shop.report[{}] received"])
def test_id_can_be_pasted_from_celerys_log(app_in_file, cli, typed):
    result = declare_report(app_in_file).delay(30)

    assert "call: report(30)" in cli("status", typed.format(result.id)).stdout
    assert "Call report(30)" in page_of(app_in_file, typed.format(result.id)).text


@pytest.mark.parametrize(
    ("how", "shown"),
    [
        ("replace", "echo(…)"),
        ("other retry", "login(…)"),
        ("retry", "login('ann', '***')"),
    ],
)
def test_only_the_same_call_shows_an_earlier_argsrepr(app_in_file, cli, how, shown):
    tasks = declare_tasks(app_in_file)

    @declare(app_in_file, "login", bind=True)
    def login(self, user, password):
        if how == "replace":
            raise self.replace(tasks.echo.s(password).set(countdown=60))
        raise self.retry(args=["bob" if how == "other retry" else user, password], countdown=60)

    result = login.apply_async(("ann", "hunter2"), argsrepr="('ann', '***')")
    app_in_file.worker.drain()

    assert f"call: {shown}\n" in cli("status", result.id).stdout


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["seaweed", "postgres"])
def test_searches_for_ids_work_on_each_server(make_app, request, kind):
    with ExitStack() as stack:
        if kind == "postgres":
            queue = connect(stack.enter_context(postgres_server()).create_database())
        else:
            queue = Queue(request.getfixturevalue("seaweed_store"))
        app = make_app(stack.enter_context(queue))
        tasks = declare_tasks(app)
        later = tasks.echo.s(60).set(countdown=3600)
        chain = (later.clone() | tasks.add.s("x" * 100_000)).delay()
        parts = group(tasks.echo.s(1), later.clone()).delay()
        failed = chord([tasks.echo.s(1), tasks.fail.s()], tasks.total.s()).delay()
        app.worker.drain()

        assert "Waits for pending echo(60)" in page_of(app, chain.id).text
        assert "1 of 2 completed" in page_of(app, parts.id).text
        assert "ChordError" in page_of(app, failed.parent.id).text


def test_status_and_page_show_the_same_facts(app_in_file, cli):
    app = app_in_file
    tasks = declare_tasks(app)
    chord([tasks.echo.s(1), tasks.fail.s()], tasks.total.s() | tasks.echo.s()).delay()
    (tasks.echo.s(1) | tasks.add.s(2).set(countdown=60) | tasks.echo.s()).delay()
    first = app.queue.submit("native", ttl=60, priority=3, timeout_seconds=9, headers={"a": "b"})
    app.queue.submit("native", depends_on=first.id)
    app.queue.resubmit_many([app.queue.cancel(app.queue.submit("native").id).id], archive=True)
    app.worker.drain()

    for task in app.queue.list():
        names = re.findall(r"^(\w+): ", cli("status", task.id).stdout, re.MULTILINE)
        labels = re.findall(r"<(?:dt|h2)>([A-Z][^<]*)", page_of(app, task.id).html)

        assert sorted(labels) == sorted([*map(description._label, names), "History"])
