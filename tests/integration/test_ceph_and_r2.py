"""Queues on Debian's Ceph, and behind proxies with the habits of Ceph and Cloudflare R2."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from attrs import evolve

from buquet import Queue, StoreUnsuitable, Worker
from buquet.store.check import check_races
from buquet.testing.conformance import StoreConformance, at_once
from scripts.try_bucket.trial import RACES
from tests.integration.try_bucket import among_others, run, verdict
from tests.support.ceph import run_ceph
from tests.support.s3_servers import new_prefix
from tests.support.vendors import LosesRacesWith, OneWriteASecond


def test_with_one_write_a_second_for_a_key_each_task_runs_once(moto):
    runs = []

    def job(input):
        runs.append(input)

    with ExitStack() as stack:
        r2, prefix = stack.enter_context(closing(OneWriteASecond(moto))), new_prefix()
        queue, *others = (stack.enter_context(Queue(r2.server.store(prefix))) for _ in range(3))
        pool = stack.enter_context(ThreadPoolExecutor())
        for worker in (Worker(each, threads=4) for each in others):
            worker.task("job")(job)
            stack.callback(pool.submit(worker.run).result)
            stack.callback(worker.stop)
        tasks = [queue.submit("job", 0), *queue.submit_many([("job", n) for n in range(1, 9)])]
        tasks.append(queue.submit("job", 9, unique="key"))

        last = queue.wait(queue.submit("job", 10, depends_on=tasks).id, timeout=300)

    assert last.status == "completed"
    assert sorted(runs) == list(range(11))
    assert r2.refused


def test_with_one_write_a_second_for_a_key_the_races_pass_in_few_requests(moto):
    with closing(OneWriteASecond(moto)) as r2, closing(r2.server.store()) as store:
        check_races(store)

        assert len(r2.requests) <= 30
        assert store.list("") == []


@pytest.mark.parametrize(
    "answer", [(500, "UnknownError"), (409, "ConcurrentModification")], ids=str
)
def test_a_race_may_be_lost_with_an_error(moto, answer):
    with closing(LosesRacesWith(moto, *answer)) as ceph, Queue(ceph.server.store()) as queue:

        def debounce(number):
            with Queue(ceph.server.store(queue.store.prefix)) as own:
                return own.submit("job", number, unique="key", on_conflict="debounce", delay=600).id

        while not ceph.refused:
            for name in RACES:
                getattr(StoreConformance(), name)(queue.store)
        check_races(queue.store)

        assert len(set(at_once(debounce))) == 1


@pytest.fixture(scope="module")
def ceph():
    with run_ceph() as server:
        yield server


@pytest.mark.heavy
def test_ceph_passes_test_bucket(ceph):
    with among_others(ceph) as url:
        done = run(ceph, url)

    assert done.returncode == 0, done.stdout + done.stderr
    assert verdict(done).startswith("runs tasks correctly")


@pytest.mark.heavy
def test_a_worker_on_ceph_stops_when_versioning_is_turned_on(ceph):
    server, runs = evolve(ceph, bucket="versioned"), []
    assert server.make_bucket()
    with Queue(server.store()) as queue:
        worker = Worker(queue)

        @worker.task("job")
        def turn_on_versioning(input):
            runs.append(input)
            server.client().put_bucket_versioning(
                Bucket=server.bucket, VersioningConfiguration={"Status": "Enabled"}
            )

        queue.submit("job", 1)

        with pytest.raises(StoreUnsuitable, match="versioning"):
            worker.run()

    assert runs == [1]
