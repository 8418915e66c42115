"""What a worker's log and health file say when it can't list the index."""

import logging

import pytest
from attrs import evolve

from buquet import StoreAccessDenied, StoreError, StoreMisconfigured, StoreUnavailable
from buquet.core import keys
from tests.fleet.fleet import new_fleet


@pytest.fixture
def fleet(fleet):
    logging.disable(logging.NOTSET)
    return fleet


def fail_listings(fleet, error_class, *, older_than_minutes=None):
    """Make listings of the index fail: all of them, or only those that include old entries."""

    def on_request(store, operation, key, *_, after="", **__):
        if operation != "list" or key != keys.READY:
            return
        if older_than_minutes is not None:
            minute = keys.minute_of(fleet.engine.now()) - older_than_minutes
            if after >= keys.ready_minute_prefix(minute):
                return
        raise error_class("The listing failed.")

    fleet.on_request = on_request


def repair(fleet):
    fleet.on_request = lambda *_, **__: None


def count_errors(caplog):
    return sum(record.levelname == "ERROR" for record in caplog.records)


@pytest.mark.parametrize("error_class", [StoreError, StoreAccessDenied, StoreMisconfigured])
@pytest.mark.parametrize("minutes", [None, 2])
def test_lasting_poll_failure_logs_one_error(fleet, caplog, error_class, minutes):
    fleet.start()
    fleet.run(10)

    fail_listings(fleet, error_class, older_than_minutes=minutes)
    fleet.run(900)

    assert count_errors(caplog) == 1


def test_poll_failure_in_an_outage_logs_no_error(fleet, caplog):
    fleet.start()

    fail_listings(fleet, StoreUnavailable)
    fleet.run(100)

    assert "A poll failed" in caplog.text
    assert count_errors(caplog) == 0


@pytest.mark.parametrize(("healthy_seconds", "expected"), [(60, 1), (700, 2)])
def test_poll_error_is_logged_again_only_after_a_long_recovery(
    fleet, caplog, healthy_seconds, expected
):
    fleet.start()

    for _ in range(2):
        fail_listings(fleet, StoreAccessDenied)
        fleet.run(100)
        repair(fleet)
        fleet.run(healthy_seconds)

    assert count_errors(caplog) == expected


@pytest.mark.parametrize("minutes", [None, 2, 20])
def test_health_file_ages_until_a_damaged_index_is_repaired(fleet, tmp_path, minutes):
    health_file = tmp_path / "health"
    fleet.start()
    [worker] = fleet.workers
    worker.settings = evolve(worker.settings, health_file=health_file)
    fail_listings(fleet, StoreError, older_than_minutes=minutes)
    fleet.run(70)
    health_file.unlink(missing_ok=True)

    fleet.run(120)

    assert not health_file.exists()

    repair(fleet)
    fleet.run(70)

    assert health_file.exists()


def test_failed_sqlite_poll_does_not_trigger_the_next_poll():
    failures = []

    def fail_index_listing(request):
        if request.operation == "list" and request.params["Key"] == keys.READY:
            failures.append(request)
            raise StoreError("The file is damaged.")

    with new_fleet(profile="sqlite") as fleet:
        fleet.bucket.fault = fail_index_listing
        fleet.bucket.revision = lambda: len(failures)  # the real store reconnects after an error
        fleet.start()

        fleet.run(20)

    assert 4 <= len(failures) <= 20
