"""How a worker reacts when other workers join."""

import pytest
from attrs import evolve

from buquet import __version__
from buquet.core.records import WorkerRecord
from tests.worker.scheduler.driver import MOMENT, Driver


def read_roster(driver, *peer_ids):
    times = dict.fromkeys(["started_at", "heartbeat_at", "lease_expires_at"], MOMENT)
    own = WorkerRecord(id="me", host="", pid=1, threads=2, task_types=("plain",), **times)
    peers = [evolve(own, id=peer_id, version=__version__) for peer_id in peer_ids]
    driver.scheduler.roster_read(own, peers)


@pytest.mark.parametrize(("worker_id", "is_read"), [("stranger", True), ("peer", False)])
def test_claim_by_unknown_worker_refreshes_the_roster_within_poll_max(worker_id, is_read):
    driver = Driver(("at", 1000))
    read_roster(driver, "peer")

    driver.scheduler.peer_seen(worker_id)
    driver.at(1005)

    assert driver.scheduler.plan().read_roster == is_read


def test_listed_batches_are_divided_as_soon_as_a_peer_joins():
    driver = Driver()
    read_roster(driver)
    for _ in range(8):
        driver.submit()
    driver.scan()

    read_roster(driver, "peer")

    assert sorted(driver.order()[:4]) == [0, 2, 4, 6]
