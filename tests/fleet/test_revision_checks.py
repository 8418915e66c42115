"""On SQLite, a lone worker checks for new tasks more often than a worker with peers."""

from unittest import mock

import pytest

from tests.fleet.fleet import new_fleet


@pytest.mark.parametrize(("workers", "checks_per_second"), [(1, 67), (2, 40), (4, 40)])
def test_rate_of_an_idle_workers_revision_checks(workers, checks_per_second):
    with new_fleet(1, "sqlite") as fleet:
        fleet.start(workers)
        fleet.run(10)

        with mock.patch.object(fleet.bucket, "revision", wraps=fleet.bucket.revision) as revision:
            fleet.run(5)

    assert revision.call_count / workers / 5 == pytest.approx(checks_per_second, rel=0.1)


def test_frequent_checks_cause_no_more_than_forty_polls_per_second():
    with new_fleet(1, "sqlite") as fleet:
        fleet.start()
        fleet.run(10)
        before = fleet.calls["list"]

        fleet.traffic(rate=100, seconds=2, takes=0)

    assert 40 < fleet.calls["list"] - before <= 2 * 40 + 2  # and a listing of the other workers
