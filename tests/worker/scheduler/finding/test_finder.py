"""What the scheduler plans for the index entries that a scan has listed."""

import pytest

from tests.worker.scheduler.driver import NEVER, NOW, Driver


@pytest.mark.parametrize(("ttl", "poll_at"), [(20, NOW + 20), (-20, NEVER)])
def test_worker_without_sweeps_plans_a_poll_only_for_a_future_deadline(ttl, poll_at):
    driver = Driver()
    driver.submit("other", ttl=ttl)

    driver.scan()

    assert driver.scheduler._scans.poll_needed_at == poll_at
