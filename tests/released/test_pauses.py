"""What the release that knows no durations does with a pause that has one."""

from datetime import timedelta

from buquet import Sweeper, connect
from buquet.testing import FakeClock


def test_0_6_obeys_a_pause_beyond_its_end_until_a_newer_process_removes_it(queue, old, tmp_path):
    clock = FakeClock(queue.now() - timedelta(hours=1))
    with connect(path=tmp_path / "queue.db", clock=clock) as earlier:
        earlier.pause("mail", duration=60)
        earlier.pause("sms", duration=7200)
        until = earlier.paused()["sms"].until

    assert (
        old("390e16cd", "queue.pause('fax') or sorted(queue.paused())") == "['fax', 'mail', 'sms']"
    )
    assert queue.paused()["sms"].until == until

    Sweeper(queue).sweep_once()
    assert old("390e16cd", "sorted(queue.paused())") == "['fax', 'sms']"
