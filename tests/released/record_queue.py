"""Fills a queue with one of everything, and prints its objects and what the API reports of it.

It runs with the code of the release that it records, so it uses only the public API.
"""

import logging
import os
import random
import re
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from datetime import timedelta

import boto3
import django
import psycopg
import sqlalchemy as sa
from django.conf import settings
from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from flask import Flask
from moto import mock_aws
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from buquet import PermanentError, Queue, Registry, RescheduleError, RetryPolicy, Sweeper, Worker
from buquet.store import open_store
from buquet.testing import Crash, FakeClock, FaultyStore
from tests.released import deployed_app, typed_app
from tests.released.snapshots import LARGE, dumps, plain
from tests.released.typed_app import ANN, BILL, UNANNOTATED, bill, greet, show
from tests.support.postgres import postgres_programs, postgres_server

socket.gethostname = lambda: "host"  # worker records would name this machine

clock = FakeClock(sleeping_advances=False)
store = open_store(path="queue.db", clock=clock)
queue = Queue(store, by="ann@host", chance=random.Random(1))
ids = {}

MIXED_CALLS = typed_app.prepare_mixed_values()
ORDERED_CALLS = [
    ("transfer", "first", {"order_key": "rows", "delay": timedelta(minutes=10)}),
    ("transfer", "second", {"order_key": "rows", "idempotency_key": "second"}),
    ("transfer", "second", {"order_key": "rows", "idempotency_key": "second"}),
    ("transfer", "third", {"order_key": "rows", "priority": 9}),
]
"""For the outboxes. Without their order key, the last of these would run first."""


def submit(name, task_type="mail", padding="", **options):
    ids[name] = queue.submit(task_type, {"name": name, "padding": padding}, **options).id
    return ids[name]


def submit_batch(*names):
    tasks = queue.submit_many([("mail", {"name": name}) for name in names])
    ids.update(zip(names, (task.id for task in tasks), strict=True))


def mail(input):
    if "failed" in input["name"]:
        raise PermanentError("no such address: zoë@example.org")
    if "retrying" in input["name"]:
        raise ConnectionError("try again")
    if "rescheduled" in input["name"]:
        raise RescheduleError(1800)
    return {"sent": input}


def pass_time_until(condition):
    for _ in range(300):
        if condition():
            return
        clock.advance(seconds=3)
        time.sleep(0.03)  # for the worker's threads
    raise TimeoutError("The worker did not get there.")


def entry_minute(task_id):
    return max(each.key.split("/")[1] for each in store.list("ready/") if task_id in each.key)


def start_long_tasks():
    """Leave a worker in the middle of three tasks, one of them for so long that it is parked."""
    worker = Worker(queue, sweep_interval=None)

    @worker.task("video", timeout_seconds=3600)
    def video(input, context):
        context.report_progress(0.5, "half")
        threading.Event().wait()

    parked = submit("parked", "video")
    threading.Thread(target=worker.run, daemon=True).start()
    later = clock.now() + timedelta(minutes=4)
    pass_time_until(lambda: clock.now() >= later)
    minute = entry_minute(parked)
    pass_time_until(lambda: entry_minute(parked) > minute)
    others = [submit("running", "video"), submit("asked to stop", "video")]
    pass_time_until(lambda: all(map(queue.progress, others)))
    queue.cancel(ids["asked to stop"])


def run_tasks():
    slowly = RetryPolicy(initial_seconds=1800, jitter=0)
    for name in ("completed", "failed", "archived", "rescheduled", "failed and replayed"):
        submit(name)
    submit("retrying", retry_policy=slowly, max_retries=5)
    submit("large completed", padding=LARGE)
    submit("large retrying", padding=LARGE, retry_policy=slowly)
    submit_batch("batch completed", "batch failed", "batch rescheduled")
    submit("idempotent", idempotency_key="order-1")
    worker = Worker(queue)
    worker.task("mail")(mail)
    worker.drain()
    queue.archive(ids["archived"])
    queue.replay(ids["failed and replayed"])
    queue.cancel(submit("cancelled"))


def submit_waiting_tasks():
    submit("pending")
    submit("urgent", priority=100, timeout_seconds=20, max_reschedules=2)
    submit("unhurried", priority=-100)
    submit("deadline", ttl=timedelta(minutes=3))
    submit("delayed", delay=timedelta(hours=2), ttl=timedelta(days=1))
    submit("large pending", padding=LARGE)
    submit_batch("batch 1", "batch 2")


def use_keys_pauses_and_schedules():
    submit("unique", unique="user:17", headers={"tenant": "7"})
    submit("unique by input", unique=True)
    submit("paused", "fax")
    queue.pause("fax")
    soon = clock.now() + timedelta(minutes=2)
    queue.schedules.save("hourly", "report", "hourly", every=timedelta(hours=1), starts_at=soon)
    queue.schedules.save("daily", "report", "daily", cron="0 14 * * *", timezone="Europe/Berlin")
    queue.schedules.save("disabled", "report", "disabled", cron="@hourly", ttl="next")
    queue.schedules.disable("disabled")
    queue.schedules.plan()
    [ids["planned"]] = (task.id for task in queue.list(task_type="report"))


def enqueue_django_tasks():

    backend = {
        "BACKEND": "buquet.contrib.django.backend.BuquetBackend",
        "OPTIONS": {"path": "queue.db", "clock": clock, "by": "ann@host", "max_retries": 0},
    }
    settings.configure(
        INSTALLED_APPS=["buquet.contrib.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TASKS={"default": backend},
    )
    django.setup()
    from buquet.contrib.django.worker import make_worker
    from tests.released.django_app import divide

    ids["django completed"] = divide.enqueue(6, 3).id
    ids["django failed"] = divide.enqueue(1, 0).id
    make_worker().drain()
    ids["django pending"] = divide.enqueue(12, divisor=4).id


def use_types_limits_and_dependencies():

    worker = Worker(queue, typed_app.tasks)
    made = {
        "typed completed": bill.submit(ANN, BILL.lines),
        "rate used": typed_app.digest.submit("ann"),
    }
    worker.drain()
    made |= typed_app.submit_with_keys(queue)
    made["rate spent"] = typed_app.digest.submit("ann")
    made["rate free"] = typed_app.digest.submit("bob")
    made["typed pending"] = bill.submit(ANN, BILL.lines)
    parts = [made["typed completed"], made["typed pending"], made["rate spent"]]
    made["join"] = typed_app.join.using(depends_on=parts).submit()
    made["chain"] = typed_app.join.using(depends_on=made["join"]).submit()
    ids.update({name: task.id for name, task in made.items()})


def leave_fields_to_their_defaults():

    ids["defaults"] = greet.using(unique="ann").submit(ANN).id
    queue.schedules.save("greeting", *greet.prepare(ANN)[:2], cron="@yearly")


def submit_batches(tasks):
    """Make the calls that an outbox keeps as batches. Return the ids that they were promised."""
    tag = tasks.task("tag")(lambda number, values=None: None)
    plain_batch = tag.submit_many(
        [{"number": 0}, {"number": 1, "values": UNANNOTATED}, {"number": 2, "values": LARGE}]
    )
    step = tasks.task("step")(lambda number: None)
    step.using(order_key="batch").submit_many([{"number": number} for number in range(3)])
    return {f"batch {number}": task.id for number, task in enumerate(plain_batch)}


def die():
    raise Crash


def leave_rows_of_stored_tasks():
    from buquet.contrib.django import submit_on_commit, tasks

    def no_deletes(execute, sql, parameters, *arguments):
        # buquet tests its permissions with a DELETE that has no parameters.
        if sql.startswith("DELETE") and parameters:
            raise OperationalError("The connection is lost.")
        return execute(sql, parameters, *arguments)

    # The task ends and frees its key, so only the receipt shows that this row is done.
    with connection.execute_wrapper(no_deletes), transaction.atomic():
        submit_on_commit(("letter", "stored", {"unique": "stored"}))
    stamp = tasks.task("stamp")(lambda number: None)
    with connection.execute_wrapper(no_deletes), transaction.atomic():
        stamps = stamp.submit_many([{"number": 0}, {"number": 1}])
    ids.update({f"stored batch {number}": task.id for number, task in enumerate(stamps)})
    worker = Worker(queue)
    worker.task("letter")(lambda input: None)
    worker.task("stamp")(lambda input: None)
    worker.drain()
    [ids["with a receipt"]] = (task.id for task in queue.list(task_type="letter"))


def leave_rows_in_the_outbox():
    """Return the site's database as SQL, and the ids that its callers were promised."""

    from buquet.contrib.django import submit_on_commit, tasks
    from tests.released.django_app import divide

    call_command("migrate", verbosity=0)
    leave_rows_of_stored_tasks()

    ids["in the way"] = queue.submit("letter", "in the way", unique="taken").id
    with transaction.atomic():
        submit_on_commit(("letter", "refused", {"unique": "taken"}))

    with suppress(Crash), transaction.atomic():
        transaction.on_commit(die)
        promised = {"plain": submit_on_commit(("letter", "plain"))}
        options = {
            "delay": timedelta(hours=1),
            "ttl": timedelta(hours=2),
            "priority": 7,
            "retry_policy": RetryPolicy(initial_seconds=11),
            "headers": {"tenant": "7"},
            "depends_on": promised["plain"],
        }
        promised["options"] = submit_on_commit(("letter", "options", options))
        promised["typed"] = submit_on_commit(greet.prepare(ANN))
        promised["django"] = submit_on_commit(divide.prepare(20, 4))
        for input in ("first draft", "last draft"):
            submit_on_commit(("letter", input, {"unique": "draft", "on_conflict": "debounce"}))
        once = {"idempotency_key": "once", "idempotency_ttl": timedelta(days=1)}
        for _ in range(2):
            submit_on_commit(("letter", "idempotent", once))
        promised["forgetting"] = submit_on_commit(("pin", "4711", {"forget_input": "ended"}))
        notify = tasks.task("notify", other_queues=["bulk"])(lambda user: user)
        promised["bulk"] = submit_on_commit(notify.using(queue_name="bulk").prepare("eve"))
        promised["unannotated"] = submit_on_commit(show.prepare(UNANNOTATED))
        promised |= {name: submit_on_commit(call) for name, call in MIXED_CALLS.items()}
        for call in ORDERED_CALLS:
            submit_on_commit(call)
        promised["open options"] = submit_on_commit(("reminder", "row"))
        promised |= submit_batches(tasks)

    with closing(sqlite3.connect("site.db")) as site:
        dump = {f"{number:02}": statement for number, statement in enumerate(site.iterdump())}
    return {"site": dump, "promised": promised}


def pause_a_named_queue():
    submit("in a paused queue", "parcel")
    queue.pause(queue_name="post")


def ring_the_doorbell():
    """Submit as to a bucket, which has no revision for workers to watch."""

    class WithoutRevision(FaultyStore):
        def revision(self):
            return None

    ringing = Queue(WithoutRevision(store), by="ann@host")
    ids["rung"] = ringing.submit("mail", {"name": "rung"}).id


def receive_a_copy():
    source = Queue(open_store("memory:", clock=clock), by="ann@host", chance=random.Random(2))
    daily = RetryPolicy(initial_seconds=86400, jitter=0)
    ids["copied"] = source.submit("telex", {"name": "copied"}, retry_policy=daily).id
    source.pause("telex")
    source.copy_to(queue)


def forget_secrets():
    from tests.released.django_app import divide

    forget = {"forget_input": "ended"}
    for name in ("forgotten", "failed and forgotten"):
        submit(name, "code", **forget)
    submit("large forgotten", "code", LARGE, **forget)
    submit("failed and kept", "code", forget_input="completed")
    names = ("batch forgotten", "batch rescheduled to forget")
    tasks = queue.submit_many([("code", {"name": name}) for name in names], **forget)
    ids.update(zip(names, (task.id for task in tasks), strict=True))
    worker = Worker(queue)
    worker.task("code", forget_output=True)(mail)
    worker.drain()
    queue.cancel(submit("cancelled and forgotten", "code", **forget))
    ids["django forgotten"] = queue.cancel(divide.using(**forget).enqueue(8, 2).id).id
    submit("to forget", "code", **forget)
    submit("large to forget", "code", LARGE, **forget)
    submit("late to forget", "code", ttl=timedelta(hours=1), delay=timedelta(hours=1), **forget)


def choose_queues():

    tasks = Registry(other_queues=["bulk"])
    tasks.bind(queue)
    notify = tasks.task("notify")(lambda user: user)
    bulk = notify.using(queue_name="bulk")
    ids["cancelled in a chosen queue"] = queue.cancel(bulk.submit("ann").id).id
    ids["in a chosen queue"] = bulk.submit("bob").id
    ids["unique in a chosen queue"] = bulk.using(unique=True).submit("cy").id
    ids["in its own queue"] = notify.submit("di").id


def keep_progress():
    worker = Worker(queue)

    @worker.task("import")
    def import_rows(input, context):
        context.report_progress(0.25, "row 2", data={"row": 2, "of": input["name"]})
        return mail(input)

    submit("rescheduled halfway", "import")
    submit("retrying halfway", "import", retry_policy=RetryPolicy(initial_seconds=1800, jitter=0))
    submit("failed halfway", "import")
    submit("imported", "import")
    worker.drain()


def pause_for_an_hour():
    submit("paused for an hour", "sms")
    queue.pause("sms", duration=timedelta(hours=1))


def submit_for_tenants():
    """Leave one customer's backlog, and after it a task of another customer."""

    tasks = Registry()
    tasks.bind(queue)
    row = tasks.task("row", fair="customer")(lambda customer: None)
    backlog = queue.submit_many([row.prepare("acme")] * 6, batch_size=2)
    ids.update({f"row {number} of acme": task.id for number, task in enumerate(backlog)})
    ids["row of globex"] = row.using(delay=timedelta(seconds=5)).submit("globex").id


def resubmit_a_scheduled_run():
    """Leave a copy of a run. Only its history shows which time it was planned for."""
    soon = clock.now() + timedelta(minutes=1)
    queue.schedules.save("rent", "rent", {"name": "rent"}, every=timedelta(days=30), starts_at=soon)
    queue.schedules.plan()
    [run] = queue.list(task_type="rent")
    ids["cancelled run"] = queue.cancel(run.id).id
    ids["resubmitted run"] = queue.resubmit(run.id).id


def pass_values_without_annotations():

    first, second = show.submit_many([{"values": UNANNOTATED}] * 2)
    ids["unannotated batch 1"] = first.id
    ids["unannotated batch 2"] = second.id
    ids["unannotated"] = show.submit(UNANNOTATED).id
    ids["unannotated large"] = show.submit(UNANNOTATED, LARGE).id
    ids["unannotated unique"] = show.using(unique=True).submit(UNANNOTATED).id
    ids["unannotated cancelled"] = queue.cancel(show.submit(UNANNOTATED).id).id
    queue.schedules.save("show the values", show.prepare(UNANNOTATED), cron="@yearly")


def pass_mixed_values():
    """Leave each call three times: completed, pending, and pending in a batch."""
    for name, call in MIXED_CALLS.items():
        [task] = queue.submit_many([call])
        ids[f"completed with {name}"] = task.id
    Worker(queue, typed_app.mixed_tasks).drain()
    for name, call in MIXED_CALLS.items():
        [task] = queue.submit_many([call])
        ids[f"pending with {name}"] = task.id
    for name, task in zip(MIXED_CALLS, queue.submit_many(MIXED_CALLS.values()), strict=True):
        ids[f"batched with {name}"] = task.id


def return_typed_results():
    worker = Worker(queue, typed_app.result_tasks)
    ids["typed result"] = typed_app.sample.submit().id
    ids["large typed result"] = typed_app.sample.submit(LARGE).id
    worker.drain()


def leave_options_open():
    """Submit by name, so that the function decides the options that a call doesn't."""
    ids["open options"] = queue.submit("reminder", "single").id
    ids["chosen options"] = queue.submit("reminder", "chosen", max_retries=1, ttl=None).id
    batch = queue.submit_many([("reminder", "batched")] * 2)
    ids.update({f"open options {number}": task.id for number, task in enumerate(batch)})
    queue.schedules.save("remind", "reminder", "scheduled", cron="@yearly")


def remove_schedules():
    """Return the recording of a queue whose app has dropped one schedule, and just now another."""
    own_clock = FakeClock()
    deployed = Queue(open_store("memory:", clock=own_clock), by="ann@host")
    recording = {}

    def take_snapshot(input):
        """Do this in a task, since a worker's record ends with the worker."""
        reported = {
            "now": own_clock.now(),
            "schedules": list(deployed.schedules),
            "workers": list(deployed.workers()),
        }
        recording.update(objects=objects_in(deployed.store), tasks={}, reported=plain(reported))

    Worker(deployed, deployed_app.FIRST_VERSION).run(burst=True)
    for _ in range(3):
        Worker(deployed, deployed_app.SECOND_VERSION).run(burst=True)
        own_clock.advance(minutes=1)
    worker = Worker(deployed, deployed_app.THIRD_VERSION)
    worker.task("snapshot")(take_snapshot)
    deployed.submit("snapshot", priority=100)
    worker.run(burst=True)
    return recording


def fill_sequences(queue):
    """Leave three sequences: finished, blocked by a retry, and longer than a batch. Return ids."""
    tasks = Registry()
    tasks.bind(queue)

    @tasks.task("entry", order_per="account", retry_policy=RetryPolicy(1800, jitter=0))
    def entry(account, name, padding=""):
        return mail({"name": name})

    made = [
        entry.using(idempotency_key="finished").submit(1, "ordered and finished"),
        entry.submit(2, "ordered completed"),
        entry.submit(2, "ordered failed"),
        entry.submit(2, "ordered retrying"),
        entry.using(idempotency_key="blocked").submit(2, "ordered blocked"),
        queue.cancel(entry.submit(2, "ordered cancelled").id),
        entry.using(priority=9).submit(2, "ordered urgent"),
        entry.submit(2, "ordered large", LARGE),
    ]
    Worker(queue, tasks).drain()
    made += queue.submit_many([entry.prepare(3, f"ordered {number}") for number in range(34)])
    return {task.input["name"]: task.id for task in made}


def call_celery_tasks():
    """Leave Celery's calls in the site's queue. Return the ids that Celery gave them."""
    # Celery remembers the host's name when it is imported.
    from celery import chord, group

    from buquet.contrib.celery import beat
    from tests.released.celery_app import make_app

    known = {task.id for task in queue.list()}
    app = make_app(clock)
    add, echo, fail, total = (
        app.tasks[f"shop.{name}"] for name in ("add", "echo", "fail", "total")
    )
    results = {
        "completed": add.delay(1, right=2),
        "typed": echo.delay(typed_app.CELERY_VALUES),
        "failed": fail.delay(),
        "retrying": app.tasks["shop.flaky"].delay(),
        "delayed": add.apply_async((2, 3), countdown=600),
        "chain": (add.s(1, 2) | add.s(10).set(countdown=600) | add.s(100)).delay(),
        "group": group(add.s(1, 1), add.s(2, 2).set(countdown=600)).delay().save(),
        "chord": chord([add.s(10, 20), add.s(30, 40).set(countdown=600)], total.s()).delay(),
        "failed chord": chord([echo.s(1), fail.s()], total.s()).delay(),
        "revoked": add.delay(0, 0),
    }
    results["revoked"].revoke()
    app.worker.drain()
    results["pending"] = add.delay(3, 4)
    results["hidden"] = echo.apply_async(["secret"], argsrepr="('***',)")
    results["pickled"] = echo.apply_async([typed_app.CELERY_VALUES], serializer="pickle")
    with beat.ticking(app):  # which stores the time from which each entry counts
        app.worker.declare_schedules()
    queue.schedules.disable("beat-disabled")
    queue.schedules.plan()

    new_ids = sorted({task.id for task in queue.list()} - known)
    ids.update({f"celery {number}": task_id for number, task_id in enumerate(new_ids)})
    return {name: result.id for name, result in results.items()}


def objects_in(other_store):
    objects = {}
    for listed in other_store.list(""):
        stored = other_store.get(listed.key)
        microseconds = round(listed.modified.timestamp() * 1e6)
        objects[listed.key] = [stored.etag, microseconds, stored.body.decode()]
    return objects


def leave_a_row_for(other_queue):
    """Return, as SQL, a database whose outbox has one row, which names a queue's store."""
    from buquet.contrib.sqlalchemy import Outbox, submit_on_commit

    engine = sa.create_engine("sqlite://")
    outbox = Outbox(sa.MetaData())
    outbox.table.create(engine)
    with engine.begin() as connection, Session(connection) as session:
        submit_on_commit(("letter", "addressed"), session=session, queue=other_queue, outbox=outbox)
        return list(connection.connection.iterdump())


def back_up_a_pause():
    """Copy the queue as a custom store, which gives it a name. Return the backup's recording."""
    backup = Queue(open_store("memory:", clock=clock), by="ann@host")
    queue.pause("pigeon")
    Queue(FaultyStore(store), by="ann@host").copy_to(backup)
    queue.resume("pigeon")
    return {"objects": objects_in(backup.store)}


def fill_a_bucket():
    """Return the recording of a second queue, on moto, since only S3 keeps a journal."""

    with mock_aws():
        client = boto3.client("s3", region_name="us-east-1")
        client.create_bucket(Bucket="tasks")
        bucket = Queue(open_store("s3://tasks", client=client), by="ann@host")
        worker = Worker(bucket)
        worker.task("mail")(mail)

        def submit_mail(name):
            return bucket.submit("mail", {"name": name}).id

        submit_mail("before the journal")
        worker.drain()
        time.sleep(10)  # so that a list can ask for a time well after the journal's start
        since = bucket.now()
        for name in ("completed", "failed"):  # they share a record
            submit_mail(name)
        worker.drain()
        bucket.cancel(submit_mail("cancelled"))  # its record has the entry in its key
        submit_mail("pending")
        site = leave_a_row_for(bucket)
        bucket.close()

        return {
            "site": site,
            "objects": objects_in(bucket.store),
            "tasks": {task.input["name"]: plain(task) for task in bucket.list()},
            "reported": plain({"now": bucket.store.latest(), "since": since}),
        }


def use_a_postgres_queue(queue):

    def submit_mail(name, padding="", **options):
        return queue.submit("mail", {"name": name, "padding": padding}, **options).id

    worker = Worker(queue)
    worker.task("mail")(mail)
    submit_mail("completed")
    submit_mail("failed")
    submit_mail("retrying", retry_policy=RetryPolicy(initial_seconds=1800, jitter=0))
    worker.drain()
    queue.cancel(submit_mail("cancelled"))
    submit_mail("dependent", depends_on=submit_mail("pending", "zoë\0"))
    submit_mail("large pending", LARGE)
    submit_mail("unique", unique="user:17")
    submit_mail("deadline", ttl=timedelta(minutes=3))
    queue.submit_many([("mail", {"name": name}) for name in ("batch 1", "batch 2")])
    queue.submit("fax", {"name": "paused"})
    queue.pause("fax")
    sync = Registry().task("sync", priority=7)(lambda shop: None)
    starts_at = queue.now() + timedelta(minutes=30)
    queue.schedules.save("daily", sync.prepare(12), every=timedelta(days=1), starts_at=starts_at)
    fill_sequences(queue)
    queue.store.flush()


def fill_a_postgres_table():
    """Return the recording of a third queue, with its table as a real server describes it."""

    with (
        postgres_server() as server,
        Queue(open_store(server.url()), by="ann@host") as queue,
        psycopg.connect(server.url()) as database,
    ):
        use_a_postgres_queue(queue)
        command = [postgres_programs() / "pg_dump", "--schema-only", "--no-owner", server.url()]
        dump = subprocess.check_output(command, text=True)
        table = "buquet_queue.buquet"
        rows = database.execute(
            f"SELECT key, etag, (extract(epoch FROM modified) * 1e6)::bigint, body FROM {table}"
        )
        reported = {"now": queue.store.latest(), "schedules": list(queue.schedules)}
        return {
            "table": table,
            "port": server.port,
            "site": leave_a_row_for(queue),
            "schema": re.findall(r"^(?:CREATE|ALTER|GRANT|REVOKE) [^;]+", dump, re.MULTILINE),
            "objects": {key: [etag, modified, body.decode()] for key, etag, modified, body in rows},
            "tasks": {task.input["name"]: plain(task) for task in queue.list()},
            "reported": plain(reported | {"paused": queue.paused()}),
        }


def die_before_deletes(_connection, _cursor, sql, *_):
    if sql.startswith("DELETE"):
        raise Crash


def add_rows_of_batches(engine, outbox):
    """Return the database as SQL with these rows, and the ids that their caller was promised."""
    # Only in a Flask app does `submit_many` wait for a session.
    from buquet.contrib.flask import Buquet

    app = Flask("shop")
    app.config.update(BUQUET_URL="memory:", BUQUET_CLOCK=clock)
    with engine.connect() as connection, app.app_context():
        connection.begin()
        session = scoped_session(sessionmaker(connection))
        tasks = Buquet()
        tasks.init_app(app, sessions=[session], outbox=outbox)
        session.execute(outbox.table.update().where(sa.false()).values(error=""))  # a write
        promised = submit_batches(tasks)
        # The end of the app's context removes these rows.
        return list(connection.connection.iterdump()), promised


def leave_rows_in_the_sqlalchemy_outbox():
    """Return the recording of a fourth queue, with its app's database as SQL."""

    from buquet.contrib.sqlalchemy import Outbox, submit_on_commit

    shop = Queue(open_store("memory:", clock=clock), by="ann@host")
    engine = sa.create_engine("sqlite:///shop.db")
    outbox = Outbox(sa.MetaData())
    outbox.table.create(engine)

    def call(session, task):
        return submit_on_commit(task, session=session, queue=shop, outbox=outbox)

    # The task ends and frees its key, so only the receipt shows that this row is done.
    sa.event.listen(engine, "before_cursor_execute", die_before_deletes)
    with suppress(Crash), Session(engine) as session, session.begin():
        call(session, ("letter", "stored", {"unique": "stored"}))
    sa.event.remove(engine, "before_cursor_execute", die_before_deletes)
    worker = Worker(shop)
    worker.task("letter")(lambda input: None)
    worker.drain()

    shop.submit("letter", "in the way", unique="taken")
    with Session(engine) as session, session.begin():
        call(session, ("letter", "refused", {"unique": "taken"}))

    shop.submit("transfer", "before the rows", order_key="rows")
    # The session itself never commits, so it submits nothing.
    with engine.begin() as connection, Session(connection) as session:
        promised = {"plain": call(session, ("letter", "zoë"))}
        options = {
            "delay": timedelta(hours=1),
            "ttl": timedelta(hours=2),
            "priority": 7,
            "retry_policy": RetryPolicy(initial_seconds=11),
            "headers": {"tenant": "7"},
            "depends_on": promised["plain"],
        }
        promised["options"] = call(session, ("letter", "options", options))
        promised["large"] = call(session, ("letter", LARGE))
        promised["typed"] = call(session, bill.prepare(ANN, BILL.lines))
        promised["forgetting"] = call(session, ("pin", "4711", {"forget_input": "ended"}))
        for input in ("first draft", "last draft"):
            call(session, ("letter", input, {"unique": "draft", "on_conflict": "debounce"}))
        for _ in range(2):
            call(session, ("letter", "idempotent", {"idempotency_key": "once"}))
        promised["unannotated"] = call(session, show.prepare(UNANNOTATED))
        promised |= {name: call(session, task) for name, task in MIXED_CALLS.items()}
        for task in ORDERED_CALLS:
            call(session, task)
        promised["open options"] = call(session, ("reminder", "row"))

    site, batch_ids = add_rows_of_batches(engine, outbox)

    return {
        "site": site,
        "promised": promised | batch_ids,
        "objects": objects_in(shop.store),
        "tasks": {task.input: plain(task) for task in shop.list()},
        "reported": plain({"now": clock.now()}),
    }


def crash_halfway():
    """Leave what only a bucket can hold, since it has no transactions: entries without a use."""

    class NeverDeletes(FaultyStore):
        def delete(self, keys):
            pass

    Queue(NeverDeletes(store), by="ann@host").cancel(submit("cancelled with an entry left"))
    dying = FaultyStore(store)
    dying.die_after(1)  # which writes only the payload
    with suppress(Crash):
        Queue(dying, by="ann@host").submit("lost", LARGE)


def snapshot():
    file = sqlite3.connect("queue.db")
    pragmas = ("journal_mode", "user_version", "application_id")
    schema = [f"PRAGMA {each} = {file.execute(f'PRAGMA {each}').fetchone()[0]}" for each in pragmas]
    schema += [sql for (sql,) in file.execute("SELECT sql FROM sqlite_master WHERE sql NOT NULL")]
    rows = file.execute("SELECT key, etag, modified, body FROM buquet_objects")
    reported = {
        "now": clock.now(),
        "workers": list(queue.workers()),
        "schedules": list(queue.schedules),
        "paused": queue.paused(),
    }
    return {
        "sqlite": {"schema": schema},
        "objects": {key: [etag, modified, body.decode()] for key, etag, modified, body in rows},
        "tasks": {name: plain(queue.get(task_id)) for name, task_id in ids.items()},
        "reported": plain(reported),
    }


def record():
    recordings = {"backup": back_up_a_pause()}
    submit("expired", ttl_seconds=1)
    start_long_tasks()
    Sweeper(queue).sweep_once()
    run_tasks()
    enqueue_django_tasks()
    submit_waiting_tasks()
    use_keys_pauses_and_schedules()
    use_types_limits_and_dependencies()
    leave_fields_to_their_defaults()
    ids["before the rows"] = queue.submit("transfer", "before the rows", order_key="rows").id
    recordings |= leave_rows_in_the_outbox()
    pause_a_named_queue()
    ring_the_doorbell()
    receive_a_copy()
    forget_secrets()
    choose_queues()
    keep_progress()
    pause_for_an_hour()
    submit_for_tenants()
    resubmit_a_scheduled_run()
    pass_values_without_annotations()
    pass_mixed_values()
    return_typed_results()
    leave_options_open()
    recordings["deploy"] = remove_schedules()
    ids.update(fill_sequences(queue))
    recordings["bucket"] = fill_a_bucket()
    recordings["postgres"] = fill_a_postgres_table()
    recordings["sqlalchemy"] = leave_rows_in_the_sqlalchemy_outbox()
    recordings["celery"] = call_celery_tasks()
    crash_halfway()
    return snapshot() | recordings


def main():
    logging.disable()  # tasks fail on purpose
    text = dumps(record())
    for folder in sorted(filter(None, sys.path), key=len, reverse=True):
        text = text.replace(f"{folder}{os.sep}", "")  # tracebacks would name this machine's paths
    sys.stdout.write(text)
    sys.stdout.flush()
    os._exit(0)  # the handlers of the long tasks never return


if __name__ == "__main__":
    main()
