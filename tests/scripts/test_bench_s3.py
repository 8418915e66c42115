"""The benchmarks on S3 count and time what they should, on a real server."""

from contextlib import closing
from time import perf_counter

import pytest

from scripts.bench import s3
from scripts.bench.s3_site import site
from scripts.bench.settings import Settings
from tests.support.s3_servers import missing

DELAY = 0.02

pytestmark = pytest.mark.skipif(bool(missing("weed")), reason=missing("weed"))


def test_proxy_delays_each_request_and_counts_it_by_operation() -> None:
    with site(1000 * DELAY) as far, closing(far.server.client()) as client:
        bucket, begun = far.server.bucket, perf_counter()

        client.put_object(Bucket=bucket, Key="wire/1", Body=b"1")
        client.get_object(Bucket=bucket, Key="wire/1")["Body"].read()
        client.list_objects_v2(Bucket=bucket, Prefix="wire/")
        client.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "wire/1"}]})

        assert perf_counter() - begun >= 4 * DELAY
        assert far.wire.counted() == {"put": 1, "get": 1, "list": 1, "delete": 1}


@pytest.mark.heavy
def test_throughput_is_measured_for_single_tasks_and_batches() -> None:
    figures = list(s3.measure(Settings(runs=1, part=0.01, latency_ms=0)))

    assert [figure.what for figure in figures] == [
        "drain of 5 single tasks, 8 threads",
        "drain of 5 single tasks, 32 threads",
        "drain of 200 tasks in batches of 100, 8 threads",
    ]
    assert all(figure.value > 0 for figure in figures)
