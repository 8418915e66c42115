"""With `fair`, the backlog of one tenant holds up no other."""

import math
from collections import Counter

import pytest

from buquet import Limit, RetryPolicy
from buquet.worker.scheduler.backlog import round_robin, table
from buquet.worker.scheduler.backlog.lanes import Lane
from buquet.worker.scheduler.backlog.refills import Refills
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.choosing.charges import Charges
from tests.fleet.fleet import new_fleet
from tests.fleet.tenants import (
    THREADS,
    Job,
    Site,
    draw,
    ideal,
    ideal_starts,
    mails_beside_imports,
    run,
    threads_beside_a_hanging_tenant,
)
from tests.simulation.faults.planting import returns, skip
from tests.support.planted_faults import (
    caught,
)

HEAVY = pytest.mark.heavy


def test_reference_round_robin_serves_least_recently_served_tenant():
    jobs = [Job(0, "a", 1)] * 3 + [Job(0, "b", 1)] * 2 + [Job(2.5, "c", 1), Job(9, "a", 1)]

    assert ideal_starts(jobs, threads=1) == [0, 2, 5, 1, 4, 3, 9]


def case(mark, **values):
    name = " ".join(f"{name}={value}" for name, value in values.items())
    return pytest.param(values, marks=mark, id=name)


BACKLOGS = [
    case((), size=200, table=100),
    case((), imports=5, size=80, table=100),
    case(HEAVY, imports=20, size=40, takes=0.25),
    case(HEAVY, imports=20, size=100, takes=0.25, batch_size=100),
    case(HEAVY, imports=20, size=8, takes=60),
    case((), imports=5, size=20, takes=60, batch_size=10),
    case((), imports=300, size=2, table=400),
    case(HEAVY, workers=4, size=800, table=200),
    case(HEAVY, workers=4, imports=5, size=600, batch_size=100),
    case(HEAVY, workers=4, imports=20, size=50, table=400),
    case(HEAVY, workers=4, imports=20, size=8, takes=60, small_load=0.1),
    case((), workers=4, imports=5, size=50, takes=20, small_size=3, small_load=0.1),
    case(HEAVY, workers=4, imports=400, size=6, table=1000),
    case(HEAVY, workers=4, imports=2000, size=1),
    *(
        case(HEAVY, workers=workers, imports=imports, size=6000 // imports, batch_size=batch_size)
        for workers in (1, 4)
        for imports, batch_size in ((1, 1), (1, 100), (5, 1), (20, 1), (20, 100), (2000, 1))
    ),
    case(HEAVY, workers=4, imports=20, size=400, takes=0.25),
    case(HEAVY, workers=4, imports=20, size=60, takes=60),
    case(HEAVY, imports=1, size=400, takes=60, batch_size=100),
]


@pytest.mark.parametrize("backlog", BACKLOGS)
def test_small_tenants_overtake_bulk_imports_at_little_cost(monkeypatch, backlog):
    backlog = dict(backlog)
    monkeypatch.setattr(table, "MAX_CANDIDATES", backlog.pop("table", table.MAX_CANDIDATES))
    workers, batch_size = backlog.get("workers", 1), backlog.pop("batch_size", 1)
    jobs = draw(**backlog)

    fair = run(jobs, workers, batch_size, fair="tenant")
    by_age = run(jobs, workers, batch_size)

    assert fair.p95 <= 2 * ideal(jobs, workers * THREADS).p95 + 5
    assert fair.end <= 1.15 * by_age.end
    assert batch_size > 1 or fair.price <= 1.05 * by_age.price


def durations(fleet, count, takes=1):
    return [fleet.vary(takes) for _ in range(count)]


def busy_site(fleet, workers=1, size=200, threads=THREADS, **options):
    """Return a site whose workers are in the middle of an import."""
    site = Site(fleet, ("work", "reset"), **{"fair": "tenant"} | options)
    site.submit("import", durations(fleet, size))
    site.start(workers, threads=threads)
    fleet.run(3)
    return site


def longest_wait(fleet, task_ids, seconds=10):
    fleet.run(seconds)
    return max(fleet.waits.get(task_id, seconds) for task_id in task_ids)


@pytest.mark.parametrize(("fair", "passes"), [(None, False), (True, True)])
def test_only_with_fair_does_a_type_pass_the_backlog_of_another(fleet, fair, passes):
    site = busy_site(fleet, fair=fair)

    assert (longest_wait(fleet, site.submit("", [1], "reset")) < 2) == passes


def test_small_tenant_overtakes_backlog_that_fills_scheduler_table(fleet, small_table):
    site = busy_site(fleet, threads=1)

    assert longest_wait(fleet, site.submit("small", [1])) < 3


def test_task_without_tenant_label_uses_its_type_as_tenant(fleet):
    fleet.start(types=("work", "reset"), limits={"fair": lambda takes: takes})
    for takes in durations(fleet, 200):
        fleet.submit(takes)

    assert longest_wait(fleet, [fleet.submit(1, "reset")]) < 2


def test_tasks_without_fair_are_one_tenant_and_keep_their_order(fleet):
    site = busy_site(fleet, threads=1, size=30)
    for task_type in ("plain", "other"):
        fleet.workers[0].task(task_type)(site.handle)
    ids = [site.submit("", [1], task_type)[0] for task_type in ["plain"] * 4 + ["other"] * 4]

    fleet.run(25)

    places = [list(fleet.waits).index(task_id) for task_id in ids]
    assert places == sorted(places)
    assert 8 <= places[-1] - places[0] <= 14  # the import goes on, with at most as many starts


def test_short_tasks_keep_three_of_eight_threads_beside_long_ones(fleet, small_table):
    site = Site(fleet, fair="tenant")
    site.submit("videos", durations(fleet, 100, takes=30))
    thumbnails = site.submit("thumbnails", durations(fleet, 400, takes=0.5))
    site.start()

    fleet.run(400 * (0.5 + 3 * fleet.latency) / 3 + 5)

    assert fleet.waits.keys() >= set(thumbnails)


SEEDS = (1, 2, 3)
SLOW_IMPORTS = [
    case((), seconds=40),
    case((), seconds=40, fair=None),
    case((), seconds=60, imports=2, threads=2),
    *(
        case(HEAVY, seed=seed, fair=fair, **values)
        for seed in SEEDS
        for fair in ("tenant", None)
        for values in (
            {},
            {"workers": 16, "seconds": 60},
            {"imports": 2, "threads": 2},
            {"imports": 4},
            {"load": 0.9, "seconds": 300},
        )
    ),
]


@pytest.mark.parametrize("workload", SLOW_IMPORTS)
def test_slow_imports_starve_no_mails(workload):
    workload = dict(workload)
    with new_fleet(workload.pop("seed", 1)) as fleet:
        mails = mails_beside_imports(fleet, **workload)

    waits = sorted(fleet.waits.get(task_id, math.inf) for task_id in mails)
    assert waits[len(waits) * 95 // 100] < 40


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=HEAVY) for seed in SEEDS[1:])])
def test_two_tenants_keep_half_of_the_threads_beside_one_whose_tasks_hang(seed):
    with new_fleet(seed) as fleet:
        assert threads_beside_a_hanging_tenant(fleet) >= 4


@pytest.mark.parametrize("fair", ["tenant", pytest.param(None, marks=HEAVY)])
def test_mails_go_on_during_a_hang_and_after_it(fleet, fair):
    site = Site(fleet, fair="tenant")
    site.start(threads=4)
    site.declare("mail", fair=fair)
    site.submit("shop", [80], "mail")
    for customer in range(5):
        site.submit(customer, durations(fleet, 30, takes=3))
    mails = []
    for _ in range(45):
        mails += site.submit("shop", [0.1], "mail")
        fleet.run(2)

    assert longest_wait(fleet, mails) < 10


def test_mails_go_on_after_a_slow_task_among_quick_tenants(fleet):
    site = Site(fleet, fair="tenant")
    site.start(threads=4)
    site.submit("shop", [10])
    for customer in range(10):
        site.submit(customer, durations(fleet, 15, takes=0.5))
    mails = []
    for _ in range(14):
        mails += site.submit("shop", [0.1])
        fleet.run(1)

    assert longest_wait(fleet, mails, 5) < 4


def site_with_reports(fleet, fair):
    """Return a site with ten busy customers, and with mails and reports that have this `fair`."""
    site = Site(fleet, fair="tenant")
    site.start()
    for task_type in ("mail", "report"):
        site.declare(task_type, fair=fair, timeout_seconds=7200)
    for customer in range(10):
        site.submit(customer, durations(fleet, 2))
    return site


def keep_customers_busy(site):
    for customer in range(10):
        site.submit(customer, durations(site.fleet, 20))


@pytest.mark.parametrize("fair", [None, "tenant"])
@pytest.mark.parametrize(("long_type", "count"), [("report", 2), ("mail", 1)])
def test_long_tasks_do_not_starve_the_mails_of_their_tenant(fleet, fair, long_type, count):
    site = site_with_reports(fleet, fair)
    site.submit("shop", [3600] * count, long_type)
    keep_customers_busy(site)
    fleet.run(6)

    assert longest_wait(fleet, site.submit("shop", [0.1], "mail")) < 4


def test_long_tasks_without_fair_do_not_make_a_tenant_wait_for_its_hung_mail(fleet):
    site = site_with_reports(fleet, None)
    site.submit("", [3600] * 2, "report")
    site.submit("shop", [3600])
    keep_customers_busy(site)
    fleet.run(6)

    assert longest_wait(fleet, site.submit("shop", [0.1])) < 4


def test_older_long_tasks_without_fair_leave_threads_to_tenants(fleet):
    site = site_with_reports(fleet, None)
    site.submit("shop", [3600] * 20, "report")
    task_ids = site.submit("import", durations(fleet, 100))

    fleet.run(60)

    assert fleet.waits.keys() >= set(task_ids)


def test_a_tenant_that_waits_for_its_rate_costs_an_import_no_writes(fleet):
    site = Site(fleet, fair="tenant")
    site.start()
    site.declare("slow", fair="tenant", rate="1/h")
    site.submit("small", [0] * 3, "slow")
    site.submit("import", durations(fleet, 300, takes=0.3), batch_size=100)

    fleet.run(20)

    assert fleet.ended == 301
    assert fleet.calls["put"] < 300 / 2


def test_long_tasks_without_fair_do_not_starve_other_tasks_without_fair(fleet):
    site = site_with_reports(fleet, None)
    site.submit("shop", [3600] * 3, "report")
    mails = site.submit("shop", [0.1], "mail")
    keep_customers_busy(site)

    assert longest_wait(fleet, mails, 20) < 15  # four rounds


def test_a_tenant_whose_tasks_vary_widely_leaves_threads_to_others(fleet):
    site = Site(fleet, fair="tenant")
    site.submit("rows", durations(fleet, 500))
    site.submit("videos", [0.5, 600] * 20)
    site.start()
    fleet.run(120)
    starts = len(fleet.waits)

    fleet.run(10)

    assert len(fleet.waits) - starts >= 20


@pytest.mark.each_value_once
@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize(
    ("options", "seconds_per_start"),
    [
        ({"concurrency": 1}, 1),
        ({"rate": "1/s"}, 1),
        ({"limit": Limit("all", concurrency=1)}, 1),
        ({"limit": Limit("all", rate="2/s")}, 0.5),
        ({"limit": Limit("all", rate="12/m")}, 5),
        ({"limit": Limit("each", concurrency=4, per="tenant")}, 0.25),
    ],
    ids=["local slot", "local rate", "shared slot", "shared rate", "slow rate", "per tenant"],
)
def test_tenants_take_turns_under_a_limit(fleet, small_table, workers, options, seconds_per_start):
    site = busy_site(fleet, workers, size=300, **options)
    ids = site.submit("small", durations(fleet, 3))
    bound = 2 * (6 * seconds_per_start) + 5  # ideally, they get every other start

    assert longest_wait(fleet, ids, bound) < bound


@pytest.mark.parametrize("options", [{"rate": "1/s"}, {"limit": Limit("all", rate="12/m")}])
def test_a_tenant_with_shorter_tasks_does_not_take_all_starts_of_a_rate(fleet, options):
    site = Site(fleet, fair="tenant", **options)
    site.submit("newsletter", [0.01] * 20)
    task_ids = site.submit("small", [0.9] * 4)
    site.start()

    fleet.run(45)

    assert set(list(fleet.waits)[:9]) >= set(task_ids)


def test_a_batch_leaves_free_threads_to_other_tenants(fleet):
    site = Site(fleet, fair="tenant")
    batches = [site.submit(tenant, [60] * 20, batch_size=20) for tenant in "abcd"]
    site.start()

    fleet.run(5)

    assert [len(fleet.waits.keys() & task_ids) for task_ids in batches] == [2] * 4


@pytest.mark.parametrize("batched_fair", ["tenant", None])
def test_single_tasks_keep_their_threads_beside_large_batches(fleet, batched_fair):
    site = Site(fleet, fair="tenant")
    site.start()
    site.declare("rows", fair=batched_fair)
    site.submit("import", durations(fleet, 500), "rows", batch_size=100)
    fleet.run(5)
    task_ids = site.submit("small", durations(fleet, 40))

    assert longest_wait(fleet, task_ids, 30) < 40 / 3 + 3  # on three of eight threads at least


def test_tenants_take_turns_in_another_queue(fleet):
    site = Site(fleet, fair="tenant", other_queues=["bulk"])
    site.submit("import", durations(fleet, 200), queue_name="bulk")
    site.start()
    fleet.run(3)

    assert longest_wait(fleet, site.submit("small", [1], queue_name="bulk")) < 2


def test_unique_retried_replayed_and_dependent_tasks_overtake_backlog(fleet):
    site = Site(fleet, fair="tenant")
    fleet.handler = lambda input, context: site.handle(input, context) or 1 / input["takes"]
    site.submit("import", durations(fleet, 400))
    site.start()
    [failing] = site.submit("a", [0], max_retries=1, retry_policy=RetryPolicy())
    [unique] = site.submit("b", [1], unique=True)
    [dependent] = site.submit("c", [1], depends_on=unique)
    fleet.run(12)
    assert (fleet.queue.get(failing).status, fleet.queue.get(failing).attempt) == ("failed", 2)
    assert fleet.queue.get(dependent).status == "completed"

    fleet.queue.replay(failing)
    fleet.run(3)

    assert site.starts[failing] > fleet.engine.time - 3


def test_higher_priority_bypasses_round_robin(fleet):
    site = Site(fleet, fair="tenant")
    site.submit("small", [1])
    urgent = site.submit("import", durations(fleet, 10), priority=1)
    site.start(threads=1)
    fleet.finish()

    assert list(fleet.waits)[:10] == urgent


def test_near_deadline_tasks_bypass_round_robin(fleet, small_table):
    site = Site(fleet, fair="tenant")
    for tenant in range(10):
        site.submit(tenant, durations(fleet, 40))
    ids = site.submit("codes", durations(fleet, 200), ttl_seconds=45)
    site.submit("small", [1])
    site.start()

    fleet.run(45)

    assert fleet.waits.keys() >= set(ids)


def test_near_deadline_backlog_leaves_threads_to_other_tenants(fleet):
    site = busy_site(fleet, size=300, ttl=60)
    fleet.run(5)

    assert longest_wait(fleet, site.submit("small", durations(fleet, 4))) < 5


def test_an_endless_stream_of_new_tenants_starves_no_import(fleet):
    site = busy_site(fleet)
    for tenant in range(400):  # twice as many as the worker can run
        site.submit(tenant, durations(fleet, 1))
        fleet.run(1 / 16)

    recent_ids = list(fleet.waits)[-100:]
    tenants = Counter(fleet.queue.get(task_id).input["tenant"] for task_id in recent_ids)
    assert tenants["import"] >= 8


def test_a_worker_forgets_the_tenants_that_it_has_served(fleet, small_table):
    site = busy_site(fleet, size=50)
    scheduler = fleet.workers[0]._run.dispatcher._scheduler
    for tenant in range(400):
        site.submit(tenant, [0.5])
    fleet.run(6)
    assert len(scheduler._queue._round_robin._standings) <= 2 * table.MAX_CANDIDATES + THREADS

    fleet.finish()
    fleet.run(30)

    assert list(scheduler._queue._round_robin._standings) == [""]
    assert not scheduler._queue._round_robin._places
    assert not any(tenant for times in scheduler._queue._reached_due_times for _, tenant in times)


def test_tasks_assigned_to_stuck_worker_still_get_fair_turns(fleet):
    site = Site(fleet, fair="tenant")
    site.start(threads=1)
    site.submit("stuck", [3600])
    fleet.run(1)
    site.submit("import", durations(fleet, 200))
    site.start(threads=1)
    fleet.run(10)

    assert longest_wait(fleet, site.submit("small", durations(fleet, 6)), 40) < 40


PLANTED_FAULTS = [
    caught(
        "an import's cut hides other tenants",
        Lane.hides,
        lambda _, lane, candidate: candidate.entry.position >= lane.cut,
        test_small_tenant_overtakes_backlog_that_fills_scheduler_table,
    ),
    caught(
        "a tenant that runs low waits for the refill of its lane",
        Refills._plan_by_tenant,
        skip,
        test_short_tasks_keep_three_of_eight_threads_beside_long_ones,
    ),
    caught(
        "tenants take turns whatever their claims",
        (round_robin, "_Place"),
        lambda place, priority, _claims, *rest: place(priority, 0, *rest),
        test_short_tasks_keep_three_of_eight_threads_beside_long_ones,
    ),
    caught(
        "claims count against a tenant whatever their kind",
        RoundRobin._claims_against,
        lambda _, round_robin, tenant, _kind: round_robin._in_flight.by_tenant[tenant],
        test_long_tasks_do_not_starve_the_mails_of_their_tenant,
    ),
    caught(
        "a slow task among quick ones costs all its time",
        Charges._max_cost,
        returns(math.inf),
        test_mails_go_on_after_a_slow_task_among_quick_tenants,
    ),
    caught(
        "new tenants always go first",
        (round_robin, "MAX_NEW_TENANTS_IN_A_ROW"),
        10_000,
        test_an_endless_stream_of_new_tenants_starves_no_import,
    ),
    caught(
        "new tenants always go last",
        (round_robin, "MAX_NEW_TENANTS_IN_A_ROW"),
        0,
        test_small_tenant_overtakes_backlog_that_fills_scheduler_table,
    ),
    caught(
        "a batch takes all free threads",
        RoundRobin.count_with,
        returns(1),
        test_a_batch_leaves_free_threads_to_other_tenants,
    ),
    caught(
        "tenants are remembered for ever",
        RoundRobin.keep_only,
        skip,
        test_a_worker_forgets_the_tenants_that_it_has_served,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
