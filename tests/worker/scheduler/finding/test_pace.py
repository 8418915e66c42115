"""When a worker lists the index again."""

import pytest

from buquet.core.doorbell import Ring
from buquet.ledger.doorbell import DoorbellReading
from buquet.worker.messages import ScanKind
from tests.worker.scheduler.driver import NOW, Driver


@pytest.mark.parametrize(("cover", "is_peek_due"), [(10, True), (0, False)])
def test_busy_worker_keeps_peeking_only_while_producers_need_not_ring(cover, is_peek_due):
    driver = Driver(("submit",))
    driver.scheduler.doorbell_read(DoorbellReading("etag", Ring(NOW, cover)), NOW)
    driver.scan()

    driver.at(2)

    assert (ScanKind.PEEK in driver.scheduler.plan().scans) == is_peek_due
