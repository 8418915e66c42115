"""Under django-tenants, each tenant has its own unique keys."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support.postgres import running_postgres

pytestmark = pytest.mark.long

SITE = """
import sys, django, pytest
from django.conf import settings

settings.configure(
    DATABASES={"default": {
        "ENGINE": "django_tenants.postgresql_backend",
        "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": sys.argv[1],
    }},
    INSTALLED_APPS=["django.contrib.contenttypes", "buquet.contrib.django"],
    TASKS={"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}},
    BUQUET_REAL_QUEUE_IN_TESTS=True,
)
django.setup()
from django.core.management import call_command
from django.db import transaction
from django.tasks import task
from django_tenants.utils import schema_context
from buquet import InvalidOptions, UniqueConflict
from buquet.contrib.django import get_queue, submit_on_commit, tasks

call_command("migrate", "buquet", verbosity=0)
queue = get_queue()

@tasks.task("sync", aliases=["old_sync"])
def sync(user): ...

@task
def export(user): ...

def within(schema, call, *arguments, **keywords):
    with schema_context(schema):
        return call(*arguments, **keywords)
"""


@pytest.fixture(scope="module")
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture
def run_on_site(postgres, tmp_path):
    def run(code):
        (tmp_path / "shop.py").write_text(SITE + dedent(code))
        command = [sys.executable, "shop.py", str(postgres.port)]
        environment = os.environ | {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=120)

    return run


def test_every_way_to_submit_deduplicates_within_one_tenant(run_on_site):
    run_on_site("""
        def in_transaction(user, options):
            with transaction.atomic():
                sync.using(**options).submit(user)

        def on_commit(user, options):
            with transaction.atomic():
                submit_on_commit(sync.using(**options).prepare(user))

        def prepared(user, options):
            within("public", queue.submit_many, [sync.prepare(user)], **options)

        ways = [
            lambda user, options: sync.using(**options).submit(user),
            lambda user, options: sync.using(**options).submit_many([{"user": user}]),
            lambda user, options: queue.submit("sync", {"user": user}, **options),
            lambda user, options: queue.submit_many([("sync", {"user": user})], **options),
            lambda user, options: list(queue.submit_stream([("sync", {"user": user}, options)])),
            in_transaction,
            on_commit,
            prepared,
        ]
        all_options = [
            {"unique": True},
            {"unique": "a", "on_conflict": "replace"},
            {"idempotency_key": "b"},
            {"idempotency_key": "c", "idempotency_scope": "shared"},
            {"idempotency_key": "d", "order_key": "e"},
        ]
        for user, options in enumerate(all_options):
            for way in ways:
                for schema in "acme", "public", "beta":
                    within(schema, way, user, options)
            found = [each for each in queue.list() if each.input == {"user": user}]
            assert len(found) == 3, (options, found)

        enqueue = export.using(unique=True).enqueue
        first, other, again = (within(each, enqueue, 1).id for each in ("acme", "beta", "acme"))
        assert first == again != other

        with pytest.raises(UniqueConflict):
            within("acme", in_transaction, 99, {"idempotency_key": "b"})
        within("gamma", in_transaction, 99, {"idempotency_key": "b"})
    """)


def test_a_row_of_the_outbox_keeps_its_tenant_wherever_it_is_relayed(run_on_site):
    run_on_site("""
        from django.db import connection
        from buquet.contrib.django.outbox.relay import backlog_of

        once = sync.using(unique=True)
        for schema in "acme", "public":
            with schema_context(schema), transaction.atomic():
                once.submit(17)
                connection.connection.commit()
                transaction.set_rollback(True)  # as if the process had died after its commit
        assert list(queue.list()) == []

        within("beta", backlog_of(queue).relay, retry_now=True)

        duplicates = [within(it, once.submit, 17).is_duplicate for it in ("acme", "public", "beta")]
        assert duplicates == [True, True, False]
    """)


def test_a_key_without_a_schema_holds_only_for_the_tenant_that_its_task_names(run_on_site):
    run_on_site("""
        # Version 0.14 stored every key as this version does in the public schema.
        once = sync.using(idempotency_key="a")
        by_argument = once.submit(["acme", 17])
        by_header = sync.using(unique=True, headers={"tenant": "acme"}).submit(17)

        def with_header(schema):
            return within(schema, sync.using(unique=True, headers={"tenant": schema}).submit, 17)

        assert within("acme", once.submit, ["acme", 17]).id == by_argument.id
        assert with_header("acme").id == by_header.id
        assert not within("beta", once.submit, ["beta", 17]).is_duplicate
        assert not with_header("beta").is_duplicate

        enqueue = export.using(unique=True).enqueue
        assert enqueue(1).id != within("default", enqueue, 1).id  # which names only the backend
        assert not within("user", sync.using(unique=True).submit, 17).is_duplicate
    """)


def test_a_tenant_cannot_change_or_trigger_the_schedule_of_another(run_on_site):
    run_on_site("""
        def save(user):
            queue.schedules.save("sync", sync.prepare(user), every=3600)

        within("acme", save, 1)
        within("acme", save, 2)
        changes = queue.schedules.delete, queue.schedules.disable, queue.schedules.trigger
        for act in lambda: save(3), *(lambda each=each: each("sync") for each in changes):
            for way in act, transaction.atomic(act):
                with pytest.raises(InvalidOptions, match="acme"):
                    within("beta", way)

        assert queue.schedules.get("sync").input == {"user": 2}
        queue.schedules.delete("sync")
    """)
