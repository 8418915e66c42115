"""The policies in docs/s3.md give what they say, and no right in them is one too many."""

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from copy import deepcopy
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic

import pytest
from botocore.exceptions import ClientError
from sqlalchemy import MetaData, NullPool, create_engine
from sqlalchemy.orm import Session

from buquet import (
    Queue,
    StoreAccessDenied,
    Sweeper,
    Task,
    TaskStatus,
    WaitTimeout,
    Worker,
)
from buquet.client.transactions import patience
from buquet.contrib.celery.board import Board, Message
from buquet.contrib.sqlalchemy import Outbox, submit_on_commit
from buquet.core.keys import ADDRESSES, BOARD, DOORBELL, INBOXES, READY, EndedKey, new_batch_id
from buquet.store import journal, walk
from buquet.store.s3 import S3Store
from tests.docs.reading import ROOT, blocks
from tests.security import guarded
from tests.security.guarded import BUCKET, Guarded, Policy, run_guarded
from tests.support.helpers import World, place_of, wait_until
from tests.support.s3_servers import ACCESS_KEY, REGION, SECRET_KEY, missing

pytestmark = pytest.mark.long

S3 = ROOT / "docs" / "s3.md"
ROLES = ("worker", "reader", "producer")
DOCUMENTED: dict[str, Policy] = dict(zip(ROLES, map(json.loads, blocks(S3, "json")), strict=True))
"""By their order in the document."""


def without(policy: Policy, action: str) -> Policy:
    """The policy with one right less."""
    less = deepcopy(policy)
    for statement in less["Statement"]:
        statement["Action"] = [each for each in statement["Action"] if each != action]
    less["Statement"] = [each for each in less["Statement"] if each["Action"]]
    return less


def actions(policy: Policy) -> list[str]:
    return [action for statement in policy["Statement"] for action in statement["Action"]]


LESS = {
    f"{role}-{action.partition(':')[2].lower()}": without(policy, action)
    for role, policy in DOCUMENTED.items()
    for action in actions(policy)
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    if reason := missing("minio"):
        pytest.skip(reason)
    policies = DOCUMENTED | LESS | NARROW | RINGERS
    with run_guarded(tmp_path_factory.mktemp("guarded"), policies) as server:
        yield server


@pytest.fixture
def queue_of(server: Guarded) -> Iterator[Callable[[str], Queue]]:
    """Open the queue as an identity; close it in the end."""
    opened: list[Queue] = []

    def open_as(name: str) -> Queue:
        opened.append(server.queue(name))
        return opened[-1]

    yield open_as
    for queue in opened:
        queue.close()


def narrowed(policy: Policy) -> Policy:
    """The policy with listings of its own prefix alone."""
    narrow = deepcopy(policy)
    for statement in narrow["Statement"]:
        if "s3:ListBucket" in statement["Action"]:
            statement["Condition"] = {"StringLike": {"s3:prefix": "prefix/*"}}
    return narrow


LISTERS = ("worker", "reader")
NARROW = {f"{role}-narrowed": narrowed(DOCUMENTED[role]) for role in LISTERS}

BELL = f"arn:aws:s3:::{BUCKET}/prefix/{DOORBELL}"


def without_resource(policy: Policy, resource: str) -> Policy:
    less = deepcopy(policy)
    for statement in less["Statement"]:
        statement["Resource"] = [each for each in statement["Resource"] if each != resource]
    return less


NO_RING = {"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": [BELL]}
PRODUCER = DOCUMENTED["producer"]
JOURNAL = f"arn:aws:s3:::{BUCKET}/prefix/{journal.JOURNAL}*"
NO_JOURNAL = {"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": [JOURNAL]}
WORKER = DOCUMENTED["worker"]
NARROW["worker-denied"] = WORKER | {"Statement": [*WORKER["Statement"], NO_JOURNAL]}
RINGERS = {
    "producer-of-0.3": without_resource(PRODUCER, BELL),
    "producer-denied": PRODUCER | {"Statement": [*PRODUCER["Statement"], NO_RING]},
}


LARGE = "x" * 70_000


def work(queue: Queue) -> list[Task]:
    """What workers, sweepers and operators do."""
    worker = Worker(queue, threads=1)
    worker.task("ok")(lambda input: input)
    worker.task("bad")(lambda input: [].pop())
    done, bad = queue.submit("ok", LARGE), queue.submit("bad", max_retries=0)
    late, dropped = queue.submit("ok", ttl_seconds=0), queue.submit("later")
    queue.cancel(dropped.id)
    worker.run(burst=True)
    Sweeper(queue).sweep_once(full=True)
    queue.replay(bad.id)
    queue.archive(done.id)
    assert {late.id, done.id} <= {task.id for task in queue.list()}
    operate(queue)
    return [done, bad, late, dropped]


def operate(queue):
    task = queue.submit("operated", LARGE, unique=True)
    queue.mark_expired(task.id)
    copy = queue.resubmit(task.id)
    queue.cancel_many([copy.id])
    queue.replay_many([copy.id])
    queue.resubmit_many([task.id])
    queue.archive_many([task.id])
    queue.pause()
    queue.resume()
    queue.schedules.save("nightly", "operated", cron="@daily")
    queue.schedules.trigger("nightly")
    queue.schedules.delete("nightly")
    queue.cancel_by_type("operated")
    queue.prune(older_than=timedelta(days=1))
    # The request of a prune that finds something old enough. On MinIO, a prune stops before it.
    assert queue.store.delete_if("tasks/old.json", queue.store.put("tasks/old.json", b""))
    queue.store.put("workers/other.json", b"")
    assert all(queue.store.get(each.key) for each in queue.store.list("workers/"))
    queue.store.delete(["workers/other.json"])
    look(queue)


def look(queue: Queue) -> list[Task]:
    """What those do who only look."""
    (task,) = queue.list(TaskStatus.PENDING, "anything", limit=1)
    for status in TaskStatus:
        list(queue.list(status, limit=5))
    queue.get(task.id)
    queue.history(task.id)
    queue.progress(task.id)
    with pytest.raises(WaitTimeout):
        queue.wait(task.id, timeout=0)
    queue.paused()
    list(queue.schedules)
    queue.stats()
    list(queue.workers())
    return [task]


def submit(queue: Queue) -> list[Task]:
    """What those do who only submit."""
    task = queue.submit("produced")
    more = queue.submit_many([("produced", number) for number in range(3)], ttl_seconds=60)
    large = queue.submit("produced", LARGE)
    later = queue.submit("produced", delay=timedelta(days=1), priority=5)
    streamed = list(queue.submit_stream([("produced", LARGE)]))
    with queue.batching():
        coalesced = queue.submit("produced")
    return [task, *more, large, later, *streamed, coalesced]


ACTS: dict[str, Callable[[Queue], list[Task]]] = {
    "worker": work,
    "reader": look,
    "producer": submit,
}
"""What each does; they return the tasks that it was done with."""

OUTCOMES: dict[str, list[TaskStatus]] = {
    "worker": [
        TaskStatus.ARCHIVED,
        TaskStatus.PENDING,
        TaskStatus.EXPIRED,
        TaskStatus.CANCELLED,
    ],
    "reader": [TaskStatus.PENDING],
    "producer": [TaskStatus.PENDING] * 8,
}
"""What becomes of these tasks."""


@pytest.mark.parametrize("role", ROLES)
def test_documented_policy_allows_every_operation_of_its_role(
    role: str, queue_of: Callable[[str], Queue], caplog: pytest.LogCaptureFixture
) -> None:
    root = queue_of(guarded.ROOT)
    root.submit("anything", LARGE)

    tasks = ACTS[role](queue_of(role))

    assert [root.get(task.id).status for task in tasks] == OUTCOMES[role]
    assert "journal" not in caplog.text


@pytest.mark.parametrize("name", LESS)
def test_missing_permission_fails_and_error_names_the_operation(
    name: str, server: Guarded, queue_of: Callable[[str], Queue]
) -> None:
    queue_of(guarded.ROOT).submit("anything")
    role, _, right = name.partition("-")
    operation = {"listbucket": "ListObjectsV2"}.get(right, right)

    with pytest.raises(StoreAccessDenied) as denied:
        ACTS[role](queue_of(name))

    assert operation.lower() in str(denied.value).lower()
    assert "s3:" in str(denied.value)
    assert not any(secret in str(denied.value) for secret in server.keys[name][1:])


@pytest.mark.parametrize("role", ["producer", "reader"])
def test_only_the_worker_policy_allows_celerys_commands(
    queue_of: Callable[[str], Queue], role: str
) -> None:
    command = Message.of({}, "json", exchange="celery.pidbox", routing_key="", headers={})
    queue = queue_of(role)

    with pytest.raises(StoreAccessDenied):
        Board(queue.ledger).update(command)
    for key in (BOARD, f"{INBOXES}forged"):
        with pytest.raises(StoreAccessDenied):
            queue.store.put(key, b"{}")
    Board(queue_of("worker").ledger).update(command)


def test_producer_cannot_read_list_change_or_delete(
    server: Guarded, queue_of: Callable[[str], Queue]
) -> None:
    queue = queue_of("producer")
    task = queue.submit("produced", {"name": "Ann"})
    acts: list[Callable[[], object]] = [
        lambda: queue.get(task.id),
        lambda: queue.cancel(task.id),
        lambda: list(queue.list()),
        queue.stats,
        lambda: queue.store.delete([f"tasks/{task.batch_id}.json"]),
        lambda: queue.store.put("locks/sweep.json", b""),
        lambda: queue.store.put("workers/w.json", b""),
    ]

    for act in acts:
        with pytest.raises(StoreAccessDenied):
            act()


@pytest.fixture
def watched(server: Guarded) -> Iterator[Callable[[str], tuple[Queue, list[str]]]]:
    """Empty the index. Open the queue as an identity, with a list of its doorbell requests."""
    with server.queue(guarded.ROOT) as root:
        root.store.delete([each.key for each in walk(root.store, READY)])
    with ExitStack() as stack:

        def open_as(name: str) -> tuple[Queue, list[str]]:
            session, sent = server.session(name), []

            def note(params, model, **_) -> None:
                if params.get("Key", "").endswith(DOORBELL):
                    sent.append(model.name)

            session.events.register("provide-client-params.s3", note)
            store = S3Store(BUCKET, "prefix", session=session, endpoint_url=server.endpoint)
            return stack.enter_context(Queue(store)), sent

        yield open_as


def submit_steadily(queue: Queue, seconds: float) -> float:
    """Submit about ten tasks a second; return for how many seconds."""
    begun = monotonic()
    while monotonic() < begun + seconds:
        queue.submit("produced")
        threading.Event().wait(0.1)
    return monotonic() - begun


def test_a_producer_that_may_not_read_the_doorbell_rings_at_most_once_a_second(watched) -> None:
    producer, sent = watched("producer-of-0.3")

    seconds = submit_steadily(producer, 4)

    assert 3 <= sent.count("PutObject") <= seconds + 1
    assert sent.count("GetObject") == 1


def test_a_producer_that_may_read_the_doorbell_rings_ever_less_often(watched) -> None:
    producer, sent = watched("producer")
    submit_steadily(producer, 5)  # the covers grow to one, three and seven seconds
    sent.clear()

    submit_steadily(producer, 4)

    assert sent in ([], ["GetObject", "PutObject"])


@pytest.mark.parametrize("name", ["producer", "producer-of-0.3"])
def test_the_ring_of_a_producer_starts_its_task(watched, name: str) -> None:
    (queue, reads), (producer, _) = watched("worker"), watched(name)
    # Without a ring, it would not list again within this test.
    worker = Worker(queue, poll_max=timedelta(hours=1), check=False)
    worker.task("rung")(lambda input: input)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(worker.run)
        try:
            wait_until(lambda: len(reads) >= 3)
            task = producer.submit("rung", 7)

            assert queue.wait(task.id, timeout=30).result() == 7
        finally:
            worker.stop()
        running.result(30)


def test_producer_without_doorbell_permission_submits_and_warns_once(
    watched, queue_of: Callable[[str], Queue], caplog: pytest.LogCaptureFixture
) -> None:
    root, (producer, sent) = queue_of(guarded.ROOT), watched("producer-denied")

    tasks = submit(producer)

    assert [root.get(task.id).status for task in tasks] == OUTCOMES["producer"]
    assert root.store.get(DOORBELL) is None
    assert sent.count("PutObject") == 1
    (warning,) = caplog.messages
    assert "doorbell" in warning
    assert "s3:PutObject" in warning


def test_worker_without_journal_permission_works_and_warns_once(queue_of, caplog) -> None:
    root = queue_of(guarded.ROOT)
    root.submit("anything")

    tasks = work(queue_of("worker-denied"))

    assert [root.get(task.id).status for task in tasks] == OUTCOMES["worker"]
    assert sum("journal" in message for message in caplog.messages) == 1
    assert journal.read_start(root.store) > root.now()
    root.store.delete([journal.START_KEY])


def test_a_producer_can_write_over_a_task_whose_key_it_knows_until_it_begins(
    queue_of: Callable[[str], Queue],
) -> None:
    """S3 has no right to create only: the threat model says so."""
    root, producer = queue_of(guarded.ROOT), queue_of("producer")
    task = root.submit("anything")
    first = place_of(root.store, task)

    producer.store.put(first, b"spoilt")

    assert root.store.get(first).body == b"spoilt"
    with pytest.raises(StoreAccessDenied):
        producer.store.put(f"tasks/{task.batch_id}.json", b"spoilt")


def test_a_reader_changes_nothing(queue_of: Callable[[str], Queue]) -> None:
    task = queue_of(guarded.ROOT).submit("anything")
    queue = queue_of("reader")

    for act in (queue.cancel, queue.mark_expired):
        with pytest.raises(StoreAccessDenied):
            act(task.id)
    with pytest.raises(StoreAccessDenied):
        queue.submit("anything")

    assert queue.get(task.id).status is TaskStatus.PENDING


@pytest.mark.parametrize("role", ROLES)
def test_no_role_writes_into_the_queue_of_another_prefix(server: Guarded, role: str) -> None:
    for key in ("other/tasks/x.json", "tasks/x.json", "prefix-of-another/tasks/x.json"):
        with pytest.raises(ClientError, match="AccessDenied"):
            server.client(role).put_object(Bucket=BUCKET, Key=key, Body=b"")
        with pytest.raises(ClientError, match="AccessDenied"):
            server.client(role).get_object(Bucket=BUCKET, Key=key)


@pytest.mark.parametrize("role", LISTERS)
def test_whoever_can_list_sees_the_keys_of_other_prefixes_too(server: Guarded, role: str) -> None:
    """The threat model says so: the right to list is one on the whole bucket."""
    with server.queue(guarded.ROOT, "other") as other:
        task = other.submit("secret")

    found = server.client(role).list_objects_v2(Bucket=BUCKET, Prefix="other/")

    keys = [each["Key"] for each in found["Contents"]]
    assert any(
        key.startswith("other/ready/") and task.batch_id in key and key.endswith("_secret")
        for key in keys
    )


@pytest.mark.parametrize("role", LISTERS)
def test_with_a_condition_on_the_prefix_all_works_and_no_other_prefix_is_listed(
    server: Guarded, queue_of: Callable[[str], Queue], role: str
) -> None:
    root = queue_of(guarded.ROOT)
    root.submit("anything", LARGE)

    tasks = ACTS[role](queue_of(f"{role}-narrowed"))

    assert [root.get(task.id).status for task in tasks] == OUTCOMES[role]
    for prefix in ("other/", ""):
        with pytest.raises(ClientError, match="AccessDenied"):
            server.client(f"{role}-narrowed").list_objects_v2(Bucket=BUCKET, Prefix=prefix)


def test_reader_skips_dangling_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    queue = world.queue()
    expired = queue.submit("ok")
    queue.mark_expired(expired.id)
    stray = EndedKey(TaskStatus.EXPIRED, 1, new_batch_id(3, 0)).key
    world.store.put(stray, b"")
    world.clock.advance(hours=2)

    def refuse(keys: object) -> None:
        raise StoreAccessDenied("Access was denied.")

    monkeypatch.setattr(world.store, "delete", refuse)

    assert [task.id for task in queue.list(TaskStatus.EXPIRED)] == [expired.id]
    assert stray in world.index()


def test_credentials_that_are_replaced_in_their_file_are_used_from_then_on(
    server: Guarded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save(key: str, secret: str) -> None:
        text = f"[default]\naws_access_key_id={key}\naws_secret_access_key={secret}\n"
        (tmp_path / "credentials").write_text(text)

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    store = S3Store(BUCKET, "prefix", endpoint_url=server.endpoint, region_name=REGION)

    for wrong in (("deleted", "secret"), (ACCESS_KEY, "secret")):
        save(*wrong)
        with pytest.raises(StoreAccessDenied, match="have expired or have been replaced"):
            store.list("")
    save(ACCESS_KEY, SECRET_KEY)

    store.list("")


def test_a_producer_can_submit_in_a_transaction_with_the_outbox(queue_of, tmp_path, monkeypatch):
    monkeypatch.setattr(patience, "MAX_WAIT_SECONDS", 60)  # a busy machine is no outage
    engine = create_engine(f"sqlite:///{tmp_path}/site.db", poolclass=NullPool)
    outbox = Outbox(MetaData())
    outbox.table.create(engine)
    producer, reader = queue_of("producer"), queue_of("reader")

    with Session(engine) as session:
        submit = partial(submit_on_commit, session=session, queue=producer, outbox=outbox)
        ids = [submit(("waited", number)) for number in range(10)]
        session.commit()

    assert [reader.get(task_id).input for task_id in ids] == list(range(10))
    assert len(reader.store.list(ADDRESSES)) == 1
