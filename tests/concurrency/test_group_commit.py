"""Threads that write at the same moment share one write, and each learns what came of its own."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from buquet.concurrency.group_commit import GroupCommit, PendingWrite
from tests.support.helpers import wait_until


class Recording(GroupCommit[int]):
    """Writes nothing, and remembers what was to be written together."""

    def __init__(self) -> None:
        super().__init__()
        self.groups: list[list[int]] = []

    def write_all(self, writes: list[PendingWrite[int]]) -> None:
        self.groups.append([write.request for write in writes])
        for write in writes:
            if write.request < 0:
                write.fail(ValueError(write.request))
            else:
                write.succeed(2 * write.request)


def test_a_single_write_is_written_at_once_and_its_value_returned() -> None:
    group = Recording()
    group.linger_seconds = 3600

    assert group.write(4) == 8
    assert group.groups == [[4]]


def test_failed_write_raises_only_in_its_own_thread() -> None:
    group = Recording()

    with pytest.raises(ValueError, match="-1"):
        group.write(-1)
    good, bad = group.write_together([3, -2])

    assert good.result == 6
    assert isinstance(bad.error, ValueError)
    assert group.groups == [[-1], [3, -2]]


def test_leader_waits_for_as_many_writers_as_the_previous_group() -> None:
    group = Recording()
    group.linger_seconds = 60
    group.write_together([1, 2, 3])

    with ThreadPoolExecutor(3) as pool:
        values = list(pool.map(group.write, [4, 5, 6]))

    assert values == [8, 10, 12]
    assert sorted(group.groups[1]) == [4, 5, 6]
    assert len(group.groups) == 2


def test_leader_waits_for_writers_of_the_group_just_committed() -> None:
    group = Gated()
    group.linger_seconds = 60

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(group.write, 1)
        assert group.is_writing.wait(30)
        second = pool.submit(group.write, 2)
        wait_until(lambda: len(group._waiting) == 1)
        group.gate.set()
        assert first.result(30) == 2
        pool.submit(group.write, 3).result(30)

    assert second.result() == 4
    assert group.groups == [[1], [2, 3]]


class Gated(Recording):
    """Writes only once its gate is open."""

    def __init__(self) -> None:
        super().__init__()
        self.is_writing, self.gate = threading.Event(), threading.Event()

    def write_all(self, writes: list[PendingWrite[int]]) -> None:
        self.is_writing.set()
        assert self.gate.wait(30)
        super().write_all(writes)


def test_leader_waits_at_most_linger_seconds() -> None:
    group = Recording()
    group.write_together([1, 2, 3])
    group.linger_seconds = 0.01

    assert group.write(4) == 8
    assert group.groups[1] == [4]


def test_leader_does_not_wait_without_linger() -> None:
    group = Recording()
    group.write_together([1, 2, 3])
    written = threading.Event()

    def write() -> None:
        group.write(4)
        written.set()

    threading.Thread(target=write, daemon=True).start()

    assert written.wait(30)
