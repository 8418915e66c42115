"""The rules for tenants, one at a time. tests/fleet/test_tenants.py shows them together."""

import math
from functools import cache

import pytest
from attrs import evolve

from buquet.core.records import WorkerRecord
from buquet.worker.jobs import Claim
from buquet.worker.scheduler.backlog import round_robin
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.limits.rules import Rules
from tests.simulation.faults.planting import altered, returns, skip
from tests.support.planted_faults import caught
from tests.worker.scheduler.driver import MOMENT, NOW, Driver, task

cached_task = cache(task)


class Tenants(Driver):
    """A worker whose tenants are named by one hex digit. Tasks without `fair` are the tenant -."""

    def add(self, names, kind="plain", **options):
        """Queue a batch for each name."""
        for name in names:
            self.submit(kind, "" if name == "-" else f",t={name * 8}", **options)
        self.scan()

    def read(self):
        batch = self.scheduler.first_batch()
        self.scheduler.begin_read(batch)
        return batch

    def reserve(self, batch, count=1):
        tasks = count * [cached_task(batch.kind, priority=batch.entry.priority)]
        return self.scheduler.reserve(batch.entry.key, tasks, is_next=True)

    def start(self, **options):
        """Claim the next task, and return the claim."""
        batch = self.read()
        reserved = self.reserve(batch)
        [claim] = self.write(reserved, 1, **options)
        self.scheduler.entry_dropped(batch.entry.key)
        self.scheduler.reads_ended([batch])
        return claim

    def end(self, claim, seconds):
        self.seconds = (claim.started_at or 0) + seconds
        self.scheduler.attempt_ended(claim, seconds)
        self.scheduler.claims_ended([claim])

    def run(self, count, usual_seconds=1, **seconds):
        """Run tasks one after the other, given each tenant's duration. Return their tenants."""
        names = ""
        for _ in range(count):
            claim = self.start()
            names += name_of(claim)
            self.end(claim, seconds.get(names[-1], usual_seconds))
        return names


def name_of(batch_or_claim):
    return batch_or_claim.tenant[:1] or "-"


def worker_with(names, kind="plain", **settings):
    worker = Tenants(**settings)
    worker.add(names, kind)
    return worker


# --- thread time


def test_tenants_get_equal_time():
    assert worker_with("ab" * 10).run(10, a=4, b=1) == "abbbbabbbb"


def test_the_time_of_tasks_without_fair_counts_too():
    assert worker_with("-a" * 10).run(7, 4, a=1) == "a-aaa-a"


def test_a_tenant_is_charged_although_none_of_its_tasks_is_queued():
    worker = worker_with("a" + "-" * 10)
    worker.run(1, 20)
    worker.add("a")

    assert worker.run(3) == "---"


def test_tasks_that_take_no_time_still_take_turns():
    assert worker_with("aaaabbbb").run(6, 0) == "ababab"


def test_new_tenant_starts_without_time_credit():
    worker = worker_with("c")
    worker.run(1)
    worker.add("cc", "single")
    worker.start()  # this tenant falls behind, since it waits for its limit
    worker.add("a" * 20)
    worker.run(10)
    worker.add("b" * 10)

    assert worker.run(6).count("a") == 3


def test_tenant_time_credit_is_capped_at_30_seconds():
    worker = worker_with("-" + "a" * 30)
    worker.run(20, 9)
    worker.add("-" * 10)

    assert worker.run(6, 9) == "-----a"  # 30 s, and the last 9 s of the other


def test_tenant_time_debt_is_capped_at_30_seconds():
    worker = worker_with("a" * 10, threads=8)
    for claim in [worker.start() for _ in range(8)]:
        worker.end(claim, 3600)
    worker.add("b" * 10)

    assert worker.run(5, 9) == "bbbba"


@pytest.mark.parametrize(
    ("names", "ages", "turns"),
    [
        ("bcd", [0.5, 0.5, 0.5], 2),
        ("bcd", [0.5, 0.5, 3600], 2),
        ("bcd", [0.5, 10, 10], 20),
        ("aab", [10, 10, 0.5], 2),
        ("b", [None], 20),
    ],
)
def test_slow_task_is_charged_as_about_two_tasks_of_other_tenants(names, ages, turns):
    worker = worker_with("aa" + "b" * 25)
    others = [Claim(cached_task("plain"), 0, tenant=name * 8) for name in names]
    for claim, age in zip(others, ages, strict=True):
        claim.started_at = age and 20 - age

    slow_claim = worker.start()
    worker.scheduler._in_flight.claims.update(others)
    worker.end(slow_claim, 20)
    worker.scheduler._in_flight.claims.clear()

    assert worker.run(22).index("a") == pytest.approx(turns, rel=0.1)  # requests cost too


def test_a_slow_task_costs_little_although_the_other_thread_is_between_two_tasks():
    worker = worker_with("aa" + "b" * 50)
    slow = worker.start()
    for _ in range(10):
        worker.run(1, 0.1)
        worker.seconds += 2  # for the requests

    worker.end(slow, 19.1)

    assert worker.run(1) == "a"


def test_tenant_gains_no_time_by_mixing_task_types():
    worker = worker_with("b" * 20)
    for kind in ["plain", "report"] * 10:
        worker.add("a", kind)

    assert worker.run(24).count("a") <= 13


def test_slow_type_costs_tenants_active_fast_type_one_turn():
    worker = worker_with("ab")
    worker.run(2)
    worker.add("a", "report")
    worker.run(1, 25)
    worker.add("ab" * 10)

    assert worker.run(7).count("a") == 3


def test_slow_type_is_not_charged_to_tenants_new_fast_type():
    worker = worker_with("a", "report")
    worker.add("ab" * 10)
    worker.run(1, 25)

    assert worker.run(6).count("a") == 3


@pytest.mark.parametrize("options", [{"priority": 1}, {"ttl": 5}])
def test_tasks_that_bypass_round_robin_do_not_clear_tenant_debt(options):
    worker = worker_with("ab" * 20)
    worker.run(2, a=20)
    worker.add("c" * 6, **options)

    assert "a" not in worker.run(20, c=30)


def test_near_deadline_tasks_are_not_charged_to_their_tenant():
    worker = worker_with("ab" * 10)
    worker.run(2, 0)
    worker.add("aaa", ttl=5)

    assert worker.run(3, 1) == "aaa"
    assert worker.run(4, 0) == "abab"


def test_tenants_get_equal_starts_under_exhausted_rate_limit():
    worker = worker_with("ab" * 10, "slow")
    names = ""
    for minute in range(6):
        worker.at(60 * minute)
        names += worker.run(1, a=5, b=0.1)

    assert names == "ababab"


@pytest.mark.parametrize(("idle_threads", "starts"), [(1, 3), (0, 1)])
def test_under_a_rate_long_tasks_cost_more_only_if_threads_are_short(idle_threads, starts):
    worker = worker_with("ab" * 10, "rated")
    names = ""
    for minute in range(6):
        worker.at(60 * minute)
        claim = worker.start()
        names += name_of(claim)
        worker.scheduler.update(NOW + 60 * minute, 0, may_claim=True, idle_threads=idle_threads)
        worker.end(claim, 20 if names[-1] == "a" else 0.1)

    assert names.count("a") == starts


def test_a_rate_costs_nothing_while_tenants_compete_for_threads():
    worker = worker_with("aa", "slow")
    worker.add("b" * 10)
    worker.run(3)
    worker.at(60)

    assert worker.run(1) == "a"


def test_a_new_tenant_does_not_wait_for_the_credit_of_another():
    worker = worker_with("a" * 20, "single")
    claim = worker.start()
    worker.add("ccc")
    worker.run(3, 30)  # while the first tenant waits for its limit
    worker.end(claim, 1)
    worker.add("bbb", "single")

    assert worker.run(6).count("b") == 3


def test_a_tenant_whose_entries_do_not_show_its_function_starves_no_other():
    worker = worker_with("a" * 10, "report")
    worker.add("b" * 10)
    worker.reserve = lambda batch: Tenants.reserve(worker, batch._replace(kind="plain"))

    assert worker.run(10).count("b") >= 4


def test_under_a_concurrency_limit_tenants_get_equal_time():
    assert worker_with("ab" * 10, "single").run(6, a=4, b=1) == "abbbba"


# --- claims


@pytest.mark.parametrize(("threads", "names"), [(3, "abcc"), (4, "abca")])
def test_single_running_task_demotes_tenant_only_with_few_threads(threads, names):
    worker = worker_with("abc" * 5, threads=threads)
    claims = [worker.start() for _ in range(3)]
    worker.end(claims[2], 1)

    assert "".join(map(name_of, [*claims, worker.start()])) == names


def test_only_one_tenant_gets_a_second_thread_before_another_has_one():
    worker = worker_with("abc" * 5, threads=8)
    claims = [worker.start() for _ in range(3)]
    worker.end(claims[2], 1)

    assert [name_of(worker.start()) for _ in range(2)] == ["a", "c"]


def test_tasks_without_fair_do_not_demote_tenant_with_one_running_task():
    worker = worker_with("--", threads=8)
    worker.start(), worker.start()
    worker.add("ab" * 3)
    worker.start()
    worker.run(1)

    assert name_of(worker.start()) == "a"


def test_older_tasks_without_fair_may_have_half_of_the_threads():
    worker = worker_with("-" * 10 + "a" * 10, threads=8)
    worker.run(1, a=20)

    assert "".join(name_of(worker.start()) for _ in range(5)) == "----a"


def test_newer_tasks_without_fair_get_no_more_threads_than_a_tenant():
    worker = worker_with("a" * 10 + "-" * 10, threads=8)
    worker.run(1, a=20)

    assert "".join(name_of(worker.start()) for _ in range(3)) == "--a"


def test_a_new_tenant_gets_one_first_turn_although_threads_read_side_by_side():
    worker = worker_with("a", "report", threads=8)
    worker.add("ab")

    assert [name_of(worker.read()) for _ in range(2)] == ["a", "b"]


def worker_with_a_peer():
    """Return a worker whose share has the tenants with even names."""
    worker = Tenants()
    times = dict.fromkeys(["started_at", "heartbeat_at", "lease_expires_at"], MOMENT)
    own = WorkerRecord(id="me", host="", pid=1, threads=2, task_types=("plain",), **times)
    worker.scheduler.roster_read(own, [evolve(own, id="peer", version="0.7.0")])
    return worker


def test_simultaneous_new_tenants_of_a_peer_run_in_batch_order():
    worker = worker_with_a_peer()
    worker.add("135")  # the first and the last batch are in this worker's share

    assert worker.run(3) == "153"


def test_a_worker_takes_its_own_new_tenants_first_and_then_the_newest_of_its_peer():
    worker = worker_with_a_peer()
    for number, name in enumerate("df24"):
        worker.add(name, second=10 * number)

    assert worker.run(4) == "24fd"


# --- prefetch


def worker_after(durations, **settings):
    """Return a worker on which the last tasks of a tenant took this long, in a fast function."""
    worker = worker_with("a" * 10, **settings)
    for seconds in durations:
        worker.run(1, seconds)
    worker.usage.note_duration("plain", 0.05)
    return worker


@pytest.mark.parametrize(("durations", "prefetches"), [([0.05, 10], False), ([10, 0.05], True)])
class TestATenantIsPrefetchedUnlessItsLastTaskWasSlow:
    def test_within_a_batch(self, durations, prefetches):
        worker = worker_after(durations)

        assert (len(worker.reserve(worker.read(), 20).tasks) > 2) == prefetches

    def test_by_reading_ahead(self, durations, prefetches):
        scheduler = worker_after(durations).scheduler
        scheduler.update(NOW, 0, may_claim=True, idle_threads=1)
        scheduler._in_flight.waiting.append(Claim(cached_task("plain"), 0))

        assert bool(scheduler.next_batch()) == prefetches

    def test_in_a_group_commit(self, durations, prefetches):
        worker = worker_after(durations, is_remote=False)

        assert (len(worker.scheduler.begin_group(worker.read())) > 1) == prefetches


def test_a_task_that_is_released_unstarted_does_not_count_as_fast():
    worker = worker_after([10])
    claim = worker.start(starts=False)
    worker.end(claim, 0)

    assert len(worker.reserve(worker.read(), 20).tasks) == 2


@pytest.mark.parametrize(("names", "size", "claims"), [("aa", 1, 4), ("ab", 1, 1), ("ab", 20, 3)])
def test_a_large_batch_is_not_prefetched_while_another_tenant_has_a_small_one(names, size, claims):
    worker = Tenants()
    worker.add(names, size=size)
    worker.usage.note_duration("plain", 1)

    assert len(worker.reserve(worker.read(), 20).tasks) == claims


PLANTED_FAULTS = [
    caught(
        "a lone claim is waived for any number of tenants",
        RoundRobin._waive_lone_claim,
        lambda waive, round_robin, place: waive(
            altered(round_robin, "_in_flight.tenants_with_several", 0), place
        ),
        test_only_one_tenant_gets_a_second_thread_before_another_has_one,
    ),
    caught(
        "thread time does not count",
        RoundRobin.charge_attempt,
        skip,
        test_tenants_get_equal_time,
    ),
    caught(
        "a turn costs nothing",
        RoundRobin.charge_turn,
        skip,
        test_tasks_that_take_no_time_still_take_turns,
    ),
    caught(
        "debts have no bound",
        (round_robin, "MAX_LAG_SECONDS"),
        math.inf,
        test_tenant_time_debt_is_capped_at_30_seconds,
    ),
    caught(
        "starts of a rate go by thread time",
        Rules.rate_spacing,
        returns(0),
        test_tenants_get_equal_starts_under_exhausted_rate_limit,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
