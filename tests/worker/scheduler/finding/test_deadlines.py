"""Which deadlines a worker keeps in memory."""

from buquet.core.keys import parse_entry
from buquet.ledger.reader import ListedEntry
from buquet.worker.scheduler.finding import deadlines
from buquet.worker.scheduler.roster import Roster
from tests.worker.scheduler.driver import MOMENT, NOW, Driver


def test_only_the_earliest_deadlines_are_tracked_when_there_are_too_many(monkeypatch):
    monkeypatch.setattr(deadlines, "MAX_TRACKED_ENTRIES", 2)
    driver = Driver()
    for ttl in (5, 1, 4, 2, 3):
        driver.submit(ttl=ttl)
    tracker = deadlines.Deadlines(Roster("me", NOW), driver.scheduler._congestion, poll_max=5)

    for entry in map(parse_entry, driver.index):
        tracker.add(ListedEntry(entry, MOMENT), entry.expires)

    late_entries = tracker.take_entries_to_expire(NOW + 10)
    assert [each.entry.expires - NOW for each in late_entries] == [1, 2]
