"""Commits whose response was lost are rechecked for as long as they can take effect."""

from datetime import timedelta

from buquet.ledger.observers import UnclearCommits
from tests.support.helpers import World


def test_unclear_commit_is_forgotten_after_a_last_recheck_past_its_time_limit():
    queue, commits, read_ids = World().queue(), [], []
    task = queue.submit("ok")
    queue.ledger.observers.append(commits.append)
    queue.cancel(task.id)
    [commit] = commits
    unclear = UnclearCommits()
    unclear.add(commit, "etag")

    for seconds in (-1, 1, 2):
        unclear.recheck(read_ids.append, before=commit.at + timedelta(seconds=seconds))

    assert read_ids == [task.batch_id] * 2
