"""Eight workers on SeaweedFS, steady traffic with deadlines, a sweep from cron, and a listing."""

import json
import random
import subprocess
import sys
from collections import Counter

from attrs import evolve

from scripts.bench.fleet import fleet_on, traffic
from scripts.bench.s3_proxy import wire_to
from scripts.bench.s3_site import Site


def test_only_tasks_that_could_not_have_run_expire(seaweed):
    chance = random.Random(1)
    with wire_to(seaweed.endpoint) as wire:
        wire.delay(0.02)
        with fleet_on(Site(evolve(seaweed, endpoint=wire.endpoint), wire), 8) as fleet:
            queue = fleet.queue
            hopeless = [queue.submit("nobody", ttl_seconds=5), queue.submit("sleep", ttl_seconds=0)]

            ids = traffic(lambda: queue.submit("sleep", chance.random(), ttl_seconds=30).id, 8, 20)
            statuses = Counter(task.status for task in queue.wait(ids, timeout=60))
            for command in (["sweep"], ["list", "--status", "expired", "--json"]):
                shown = subprocess.check_output(
                    [sys.executable, "-m", "buquet", *command], env=fleet.environment
                )
            processes = {process for _, process in fleet.starts().values()}

    assert statuses == {"completed": 160}
    assert {each["id"] for each in json.loads(shown)} == {task.id for task in hopeless}
    assert len(processes) == 8
