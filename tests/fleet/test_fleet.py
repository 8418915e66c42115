"""The simulated fleet's stores behave as real ones do."""

import pytest

from tests.fleet.fleet import new_fleet
from tests.simulation.engine import Process, SimClock


@pytest.mark.parametrize("profile", [None, "aws", "sqlite", "postgres"])
def test_killed_process_sends_no_request_while_its_threads_unwind(profile):
    with new_fleet(1, profile) as fleet:
        process = Process(fleet.engine, "victim")
        store = fleet.store_for(process)

        def write_before_and_after_the_kill():
            store.put("before", b"")
            try:
                SimClock(process).sleep(2)
            finally:
                store.put("after", b"")

        fleet.engine.start(process, "main", write_before_and_after_the_kill)
        fleet.run(1)
        process.die()
        fleet.run(5)

        assert fleet.bucket.get("before") is not None
        assert fleet.bucket.get("after") is None
