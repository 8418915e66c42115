"""The S3 group of the benchmarks counts what it should, on a real server."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib.metadata import version

import pytest
from botocore.exceptions import ClientError

from scripts.bench.report import peers
from scripts.bench.s3 import measure
from scripts.bench.s3_acts import acts_on_one, sweep
from scripts.bench.s3_drain import body_of, drain, raw_drain, raw_submit
from scripts.bench.s3_idle import idle_hour
from scripts.bench.s3_site import Site, put_class, site, spent_on
from scripts.bench.s3_start import round_trip, starts_here
from scripts.bench.settings import Settings
from tests.support.s3_servers import missing

DELAY = 0.02

pytestmark = pytest.mark.skipif(bool(missing("weed")), reason=missing("weed"))


@pytest.fixture(scope="module")
def far(_nothing_depends_on_this_machine: None) -> Iterator[Site]:
    """A server that is 20 ms away."""
    with site(1000 * DELAY) as place:
        yield place


def test_proxy_delays_each_request_and_counts_it_by_operation(far: Site) -> None:
    client, bucket = far.raw_client(), far.server.bucket

    def ask() -> None:
        client.put_object(Bucket=bucket, Key="wire/1", Body=b"1")
        client.get_object(Bucket=bucket, Key="wire/1")["Body"].read()
        client.list_objects_v2(Bucket=bucket, Prefix="wire/")
        client.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "wire/1"}]})

    spent = spent_on(far, ask)
    client.close()

    assert spent.requests == {"put": 1, "get": 1, "list": 1, "delete": 1}
    assert spent.seconds >= 4 * DELAY


def test_raw_baseline_makes_only_the_requests_of_single_tasks(far: Site, monkeypatch) -> None:
    # Those reads follow the time, not the tasks, so a busy machine would make more.
    monkeypatch.setattr("buquet.worker.heartbeat.REMOTE_CONTROL_GAP_SECONDS", 3600)
    tasks = 6

    ours = drain(far, tasks, batch_size=1, threads=4)
    submit = raw_submit(far, tasks, body_of(far, ours.keys[0]), like=ours.submit)
    run = raw_drain(far, ours.keys, puts=2, threads=4)

    heartbeat = 1
    rings = ours.submit.requests["get"]
    assert 1 <= rings < tasks
    assert ours.submit.requests == submit.requests == {"put": tasks + rings, "get": rings}
    assert run.requests == {"put": 2 * tasks, "get": tasks}
    with far.queue(ours.keys[0].partition("/")[0]) as queue:
        records = len(queue.store.list("journal/"))
    start = 1  # a queue's first record also reads and writes the journal's start
    assert 1 <= records < tasks
    assert ours.drain.requests["put"] == 2 * tasks + heartbeat + records + start
    next_due_at = 1  # a burst reads the control record for it
    assert ours.drain.requests["get"] == tasks + heartbeat + start + next_due_at


def test_raw_baseline_raises_if_its_requests_fail(far: Site) -> None:
    with pytest.raises(ClientError, match="NoSuchKey"):
        raw_drain(far, ["nothing/is/here"], puts=1, threads=2)


def test_boto3_comparison_reports_boto3_and_server_versions() -> None:
    figures = measure(Settings(runs=1, part=0.001, latency_ms=0))
    figure = next(figures)
    figures.close()

    assert re.fullmatch(rf"{version('boto3')} on SeaweedFS \d+\.\d+", peers([figure])["boto3"])


def test_a_late_batch_is_swept_with_two_puts(far: Site) -> None:
    assert sweep(far, 100).requests["put"] == 2


def test_a_start_is_measured_apart_from_the_submit_before_it(far: Site) -> None:
    (start,) = starts_here(far, 1)

    assert start.since_call - start.since_return >= DELAY
    assert start.since_return >= DELAY


def test_a_single_slow_request_makes_no_start_seem_shorter(far: Site) -> None:
    far.wire.delay(20 * DELAY)
    client, bucket = far.raw_client(), far.server.bucket

    def ask() -> None:
        client.put_object(Bucket=bucket, Key="round-trip", Body=b"")
        far.wire.delay(DELAY)

    assert DELAY <= round_trip(ask) < 20 * DELAY
    client.close()


def test_requests_are_counted_separately_for_each_operation(far: Site) -> None:
    counted = {act.what: act.requests for act in acts_on_one(far)}

    assert counted["replay"] == {"put": 3, "get": 2}  # with its ring
    assert counted["archive"] == {"put": 2, "get": 1}  # with its record
    assert counted["cancel"] == counted["mark_expired"]
    # With its record, and the journal's start, since the queue is new.
    assert counted["cancel"] == {"put": 4, "get": 3, "delete": 1}


def test_an_idle_hour_costs_lists_heartbeats_and_reads_of_the_doorbell() -> None:
    hour = idle_hour()

    assert hour["put"] >= 3 * 60
    reads = 2 * 3600
    # Each heartbeat and sweep reads what is paused, and a sweep reads its lock at most.
    assert reads <= hour["get"] <= reads + hour["put"]
    assert 12 * 60 <= hour["list"] <= 15 * 60  # twelve polls a minute, the sweep and the roster
    assert put_class(hour) + hour["get"] == hour.total()
