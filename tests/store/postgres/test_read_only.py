"""A server that stays read-only, on a fake clock. For short failovers, see `test_network.py`."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context

import psycopg
import pytest

from buquet import StoreUnavailable, SubmitManyError, Worker, connect
from buquet.events.hooks import as_worker_thread
from buquet.store.patience import without_retries
from buquet.testing import FakeClock
from tests.support.helpers import wait_until


class Database:
    """A database that can be read-only for a while, and the writes that queues try on it."""

    def __init__(self, url, admin):
        self.url = url
        self.clock = FakeClock()
        self.put_count = 0
        self._admin = admin
        self._name = url.rpartition("/")[2]
        self._writable_at = None

    def connect(self, query="", **options):
        url = self.url + query
        return connect(url, clock=self.clock, on_request=self._note_request, **options)

    def turn_read_only(self, seconds=float("inf")):
        self._writable_at = self.clock.monotonic() + seconds
        self._admin.execute(f"ALTER DATABASE {self._name} SET default_transaction_read_only = on")
        disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
        wait_until(lambda: not self._admin.execute(disconnect, [self._name]).rowcount)

    def turn_writable(self):
        """Let new connections write. As after a failover, the open ones stay read-only."""
        self._writable_at = None
        self._admin.execute(f"ALTER DATABASE {self._name} RESET default_transaction_read_only")

    def tries_to_fail(self, write, *arguments):
        before = self.put_count
        with pytest.raises((StoreUnavailable, SubmitManyError)):
            write(*arguments)
        return self.put_count - before

    def fail_submits(self, queue, seconds):
        ends_at = self.clock.monotonic() + seconds
        while self.clock.monotonic() < ends_at:
            self.tries_to_fail(queue.submit, "mail")
            self.clock.advance(seconds=1)

    def _note_request(self, request):
        self.put_count += request == "put"
        if self._writable_at is not None and self.clock.monotonic() >= self._writable_at:
            self.turn_writable()


@pytest.fixture
def database(postgres, url):
    with closing(psycopg.connect(postgres.url(), autocommit=True)) as admin:
        yield Database(url, admin)


@pytest.fixture
def queue(database):
    with database.connect() as queue:
        queue.submit("mail")
        yield queue


@pytest.fixture
def refused_queue(database, queue):
    """A queue whose submits have met read-only errors for over ten seconds."""
    database.turn_read_only()
    database.fail_submits(queue, 15)
    return queue


def test_writes_fail_immediately_after_ten_seconds_of_errors(database, refused_queue):
    queue = refused_queue
    [task] = queue.list()
    database.clock.advance(minutes=2)
    started_at = database.clock.monotonic()

    tries = [
        database.tries_to_fail(queue.submit, "mail"),
        database.tries_to_fail(queue.submit_many, [("mail", 1)]),
        database.tries_to_fail(queue.cancel, task.id),
        database.tries_to_fail(queue.pause, "mail"),
    ]

    assert tries == [1, 1, 1, 1]
    assert database.clock.monotonic() == started_at


@pytest.mark.parametrize("query", ["", "?target_session_attrs=read-write"])
def test_errors_add_up_over_short_lived_queues(database, query):
    def submit():
        with database.connect(query) as queue:
            queue.submit("mail")

    submit()
    database.turn_read_only()
    for _ in range(2):
        database.tries_to_fail(submit)
    started_at = database.clock.monotonic()

    with pytest.raises(StoreUnavailable, match="read-only"):
        submit()

    assert database.clock.monotonic() == started_at


def test_a_submit_succeeds_as_soon_as_new_connections_can_write(database, refused_queue):
    list(refused_queue.list())  # leaves a read-only connection in the pool

    database.turn_writable()

    assert refused_queue.submit("mail").status == "pending"


@pytest.mark.parametrize("meanwhile", ["a write", "an hour"])
def test_a_later_failover_is_retried_again(database, refused_queue, meanwhile):
    database.turn_writable()
    if meanwhile == "a write":
        refused_queue.submit("mail")
    else:
        database.clock.advance(hours=1)

    database.turn_read_only(seconds=5)

    assert refused_queue.submit("mail").status == "pending"


def test_the_silence_between_two_short_failovers_does_not_count(database, queue):
    database.turn_read_only()
    without_retries(lambda: database.tries_to_fail(queue.submit, "mail"))
    database.clock.advance(minutes=1)

    database.turn_read_only(seconds=5)

    assert queue.submit("mail").status == "pending"


def test_a_longer_give_up_after_outlasts_a_longer_failover(database, queue):
    database.turn_read_only(seconds=40)

    with database.connect(give_up_after=60) as patient:
        assert patient.submit("mail").status == "pending"


def test_another_database_keeps_its_retries(database, refused_queue, postgres):
    with closing(psycopg.connect(postgres.url(), autocommit=True)) as admin:
        other = Database(postgres.create_database(), admin)
        other.clock = database.clock
        other.turn_read_only(seconds=5)

        with other.connect() as queue:
            assert queue.submit("mail").status == "pending"


def test_a_submit_in_a_workers_thread_keeps_its_retries(database, refused_queue):
    database.turn_read_only(seconds=5)

    with as_worker_thread():
        assert refused_queue.submit("mail").status == "pending"


@pytest.mark.parametrize("is_main_job", [True, False])
def test_a_handlers_own_thread_keeps_its_retries_unless_the_process_has_another_job(
    database, refused_queue, is_main_job
):
    queue = connect("memory:")
    worker = Worker(queue)

    @worker.task("mail")
    def mail(input):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(Context().run, refused_queue.submit, "mail").result()

    task = queue.submit("mail", max_retries=0)
    database.turn_read_only(seconds=5)

    if is_main_job:
        worker.run(burst=True)
    else:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(worker.run, burst=True).result()

    assert queue.get(task.id).status == ("completed" if is_main_job else "failed")


def test_a_drain_keeps_retrying_results_but_not_submits(database, queue, caplog):
    worker = Worker(queue)
    submit_tries = []

    @worker.task("mail")
    def mail(input):
        database.turn_read_only()
        database.fail_submits(queue, 12)
        submit_tries.append(database.tries_to_fail(queue.submit, "mail"))
        database.turn_read_only(seconds=5)

    worker.drain(raise_errors=True)

    assert submit_tries == [1]
    assert [task.status for task in queue.list()] == ["completed"]
    assert "could not be written" not in caplog.text
