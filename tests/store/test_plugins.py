"""Stores of one's own: their entry points, names and clients."""

import os
import subprocess
import sys
import traceback
from datetime import timedelta
from itertools import count
from unittest.mock import Mock

import pytest

from buquet import ConfigurationError, Queue, StoreUnavailable, connect
from buquet.store import BucketStore, MemoryStore, Store, Stored, check_deleting
from buquet.store.base import commit_in_steps
from buquet.store.names import full_url_of, redacted, url_of
from buquet.testing import FakeClock
from buquet.testing.conformance import ForkConformance, StoreConformance
from tests.support.store_plugins import installing_plugins

HERE = "tests.store.test_plugins"


class BareStore:
    """It has only the required members, and numbers as etags."""

    def __init__(self, url=None, **options):
        self.given = url, options
        self._memory = MemoryStore()
        self.clock = self._memory.clock
        self.delete = self._memory.delete
        self.list = self._memory.list
        self.now = self._memory.now

    def get(self, key, *, unless=None):
        stored = self._memory.get(key, unless=as_text(unless))
        return stored and Stored(stored.body, as_number(stored.etag))

    def put(self, key, body, *, if_match=None, if_absent=False):
        answer = self._memory.put(key, body, if_match=as_text(if_match), if_absent=if_absent)
        return as_number(answer) if isinstance(answer, str) else answer

    def commit(self, change):
        return commit_in_steps(self, change, self.delete)


def as_number(etag):
    return str(int.from_bytes(etag.encode()))


def as_text(number):
    return number and int(number).to_bytes(64).lstrip(b"\0").decode()


class TestBareStore(StoreConformance):
    @pytest.fixture
    def store(self):
        return BareStore()


def test_the_check_for_pruning_invents_no_etag():
    store = BareStore()
    store.delete_if = lambda key, etag: store._memory.delete_if(key, as_text(etag))

    check_deleting(store)

    assert not store.list("")


def test_a_wrapper_that_takes_every_name_for_a_method_still_works():
    class Tracing(Store):
        def __getattr__(self, name):
            return lambda: None

    assert url_of(Tracing()) == full_url_of(Tracing()) == "Tracing:…"


def refuse(url, **_):
    raise ValueError(
        f"bad URL {url}; bad host {url.split('/')[2]}; bad key {url.rpartition('=')[2]}"
    )


@pytest.fixture
def install(tmp_path):
    with installing_plugins(tmp_path) as install:
        install("bare-store", bare=f"{HERE}:BareStore")
        yield install


def test_a_plugin_gets_its_url_and_options(install, monkeypatch):
    monkeypatch.setenv("BUQUET_URL", "bare://ann:pw@host/queue?db=1")

    store = connect(give_up_after=timedelta(seconds=5), credential="key").store

    url, options = store.given
    assert url == "bare://ann:pw@host/queue?db=1"
    assert options.keys() == {"give_up_after", "credential", "clock", "on_request"}
    assert (options["give_up_after"], options["credential"]) == (5, "key")
    assert url_of(store) == "bare://…@host/queue?…"


@pytest.mark.parametrize(
    ("targets", "text"),
    [
        ([], "Known schemes: bare, memory, postgres, postgresql, s3, sqlite."),
        (["missing:Store"], "missing:Store, can't be imported: ModuleNotFoundError"),
        (["a:Store", "b:Store"], "The packages odd0 and odd1 each offer"),
        ([f"{HERE}:refuse"], "can't be opened. ValueError: bad URL"),
        (["builtins:str.format"], "has returned a str, which is no store"),
    ],
)
def test_a_bad_plugin_fails_only_its_own_scheme_and_shows_no_credential(install, targets, text):
    for number, target in enumerate(targets):
        install(f"odd{number}", odd=target, memory=target)
    url = "odd://ann:hunter2/x@host/queue?key=hunter3"

    with pytest.raises(ConfigurationError, match=text) as caught:
        connect(url)

    assert "hunter" not in "".join(traceback.format_exception(caught.value))
    assert connect("bare:").submit("mail").status == connect("memory:").submit("mail").status


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("pg+ssl://ann:a/b@c@host/db", "pg+ssl://…@host/db"),
        ("az://box?user=ann@example.org&key=hunter2", "az://…"),
        ("folder:///home/ann@corp", "folder:///home/ann@corp"),
        ("sqlite:////home/ann@corp/queue.db", "sqlite:////home/ann@corp/queue.db"),
    ],
)
def test_a_url_is_shown_without_credentials(url, shown):
    assert redacted(url) == shown


@pytest.mark.long
def test_a_built_in_url_reads_no_entry_points(tmp_path):
    code = """
import importlib.metadata, buquet
importlib.metadata.entry_points = None
print(len([buquet.connect(url) for url in ("memory:", "sqlite:///queue.db", "s3://bucket")]))
"""
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path) == b"3\n"


@pytest.mark.parametrize("url", [None, "bare://host?db={}", "bare://host/{}"])
def test_two_stores_are_not_taken_for_one_source(install, url):
    first, second = (connect(url.format(n)) if url else Queue(BareStore()) for n in range(2))
    first.schedules.save("nightly", "report", every=86400)
    second.submit("mail")
    target = connect("memory:")

    first.copy_to(target)
    report = second.copy_to(target)

    assert not report.deleted
    assert target.schedules.get("nightly")


@pytest.mark.parametrize(
    ("name_in_0_7", "new_url"),
    [(None, None), ("s3:", None), ("s3://<Bucket: shop>/queue", None), ("s3:", "bare://shop")],
)
def test_the_backup_of_a_store_without_a_url_follows_its_changes(monkeypatch, name_in_0_7, new_url):
    source = Queue(BareStore())
    target = connect("memory:")
    source.schedules.save("nightly", "report", every=86400)
    source.pause()
    with monkeypatch.context() as patch:
        if name_in_0_7:
            patch.setattr("buquet.client.copy.source_name.url_of", lambda _: name_in_0_7)
        source.copy_to(target)
    source.schedules.disable("nightly")
    source.resume()
    source.store.unique_url = new_url

    report = source.copy_to(target)

    assert not report.conflicts
    assert not target.paused()
    assert not target.schedules.get("nightly").is_enabled


@pytest.mark.parametrize("refusal", [PermissionError, StoreUnavailable, None])
def test_the_backup_of_a_read_only_store_follows_its_changes(monkeypatch, caplog, refusal):
    source = Queue(BareStore())
    target = connect("memory:")
    source.schedules.save("nightly", "report", every=86400)

    def back_up(**options):
        with monkeypatch.context() as patch:
            patch.setattr(source.store, "put", Mock(side_effect=refusal))
            return source.copy_to(target, **options)

    back_up()
    source.schedules.disable("nightly")

    assert not back_up(dry_run=True).conflicts
    assert not back_up().conflicts
    assert not target.schedules.get("nightly").is_enabled
    assert "can't keep a name" in caplog.text

    source.schedules.enable("nightly")

    assert not source.copy_to(target).conflicts  # the refusal was temporary


@pytest.mark.parametrize("url", ["bare://host/a", "bare://ann:pw@host/a"])
def test_a_plugins_store_is_not_copied_into_itself(install, url):
    with pytest.raises(ConfigurationError, match="lies inside"):
        connect(url).copy_to(connect(f"{url}/b"))


class Server(BucketStore):
    """Like a shared connection, its client gives wrong answers in another process."""

    def __init__(self, **options):
        super().__init__(**options)
        self.memory = MemoryStore()

    def create_client(self):
        return os.getpid()

    def put(self, key, body):
        assert self.client
        return self.memory.put(key, body)

    def get(self, key):
        return self.memory.get(key) if self.client == os.getpid() else Stored(b"other", "1")


@pytest.mark.long
def test_conformance_kit_detects_client_shared_across_fork():
    class Careless(Server):
        client = os.getpid()

    test = ForkConformance().test_forked_children_read_what_they_ask_for

    test(Server())
    with pytest.raises(AssertionError):
        test(Careless())


@pytest.mark.parametrize("lead", [None, 3600])
def test_the_time_is_the_servers_if_a_store_notes_it(lead):
    clock = FakeClock()
    store = Server(clock=clock)
    reads = count()

    def get(_):
        assert next(reads) == 0
        if lead:
            store.note_server_time(clock.now() + timedelta(seconds=lead), timedelta(0))

    store.get = get

    for moment in (store.now(), store.latest()):
        assert 0 <= (moment - clock.now()).total_seconds() - (lead or 0) <= 1


def test_a_server_time_with_a_fraction_is_followed_closely():
    clock = FakeClock()
    store = Server(clock=clock)
    server_time = clock.now() + timedelta(seconds=3600.9)

    store.note_server_time(server_time, 0.002)

    assert server_time <= store.now() <= store.latest() <= server_time + timedelta(seconds=0.004)


@pytest.mark.parametrize("give_up_after", [1, 5, 15, 22, 60, 600])
def test_the_last_try_ends_within_half_a_second_of_give_up_after(give_up_after):
    clock = FakeClock()
    store = Server(clock=clock, give_up_after=give_up_after)
    begun = clock.monotonic()

    for timeout in store.try_timeouts("get"):
        clock.advance(timeout)

    assert clock.monotonic() - begun <= give_up_after + 0.501


@pytest.mark.parametrize("scheme", ["postgres", "postgresql", "postgis", "postgresql+own"])
def test_an_installed_plugin_takes_precedence_over_the_postgres_store(install, scheme):
    install("own", **{scheme: f"{HERE}:BareStore"})

    assert connect(f"{scheme}://host/db").store.given[0] == f"{scheme}://host/db"


@pytest.mark.parametrize("password", ["password=hunter2", "password = 'a@b hunter2'"])
def test_a_libpq_keyword_string_is_refused_without_showing_its_password(password):
    with pytest.raises(ConfigurationError, match="host=db password") as caught:
        connect(f"host=db {password} user=ann")

    assert "hunter2" not in str(caught.value)


def test_tries_are_counted_and_end_with_give_up_after():
    clock = FakeClock()
    requests = []
    store = Server(clock=clock, give_up_after=30, on_request=requests.append)
    begun = clock.monotonic()

    for timeout in store.try_timeouts("get"):
        clock.advance(timeout)

    assert requests[:3] == ["get"] * 3
    assert 30 <= clock.monotonic() - begun <= 33
