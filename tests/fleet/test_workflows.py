"""What chains and joins cost, and how soon their next step starts."""

from collections import Counter

import pytest

from tests.fleet.fleet import new_fleet


def count_writes(fleet):
    """Count the PUTs that tasks cause, refused ones included."""
    writes = Counter()

    def note(store, operation, key, *_, **__):
        writes["put"] += operation == "put" and not key.startswith(
            ("workers/", "locks/", "journal/")
        )

    fleet.on_request = note
    return writes


@pytest.mark.parametrize(("workers", "takes"), [(1, 0.25), (4, 0.25), (2, 60)])
def test_a_step_of_a_chain_costs_five_writes_and_needs_no_poll(workers, takes):
    with new_fleet() as fleet:
        writes, ids = count_writes(fleet), []
        fleet.start(workers)
        fleet.run(30)
        for _ in range(10):
            ids.append(fleet.submit(takes, depends_on=ids[-1:]))

        fleet.finish(within=5 + 10 * (takes + 0.2))
        fleet.run(1)

        assert list(fleet.waits) == ids
        assert writes["put"] <= 5 * 10


def test_a_step_for_another_worker_starts_although_this_one_is_busy():
    with new_fleet() as fleet:
        first, *_ = fleet.submit_batch([0.01, 999])
        step = fleet.submit(0, "other", depends_on=first)
        fleet.start(threads=1)
        fleet.start(types=("other",))

        fleet.run(7)

        assert step in fleet.waits


def requests_of_join(batches):
    """Return the PUTs and GETs that a join adds."""
    totals = []
    for joins in (False, True):
        with new_fleet() as fleet:
            writes = count_writes(fleet)
            ids = [each for _ in range(batches) for each in fleet.submit_batch([0] * 100)]
            last = fleet.submit(0, depends_on=ids if joins else None)
            fleet.start(4, threads=2)
            fleet.finish(within=20 + batches / 4)
            assert not joins or list(fleet.waits)[-1] == last
            totals.append((writes["put"], fleet.calls["get"]))
    return totals[1][0] - totals[0][0], totals[1][1] - totals[0][1]


@pytest.mark.parametrize(
    "batches",
    [3, 10, pytest.param(100, marks=pytest.mark.heavy)],
)
def test_a_join_costs_a_few_requests_for_each_batch(batches):
    puts, gets = requests_of_join(batches)

    assert puts <= 3 * batches
    assert gets <= 15 * batches


def test_the_submit_of_a_dependent_reads_only_its_dependency(fleet):
    parent, reads = fleet.submit(0), []
    fleet.on_request = lambda _, operation, key, *__, **___: (
        operation == "get" and reads.append(key)
    )

    fleet.submit(0, depends_on=parent)

    assert reads
    assert all(parent in key for key in reads)
