"""What workers, errors and `doctor` say about a bucket that keeps versions."""

import json
import shlex
from contextlib import closing

import pytest
from attrs import evolve
from botocore.exceptions import ConnectTimeoutError, ReadTimeoutError

from buquet import Queue, StoreUnavailable, Worker
from buquet.cli.doctor.store_checks import examine_store
from tests.docs.reading import ROOT, blocks
from tests.security.guarded import BUCKET, run_guarded
from tests.security.guarded import ROOT as ROOT_USER
from tests.support.s3_servers import missing, new_prefix
from tests.support.stub import ENDPOINT, Answer, Stub, error

MANUAL = ROOT / "docs" / "s3.md"
WARNING = "keeps versions"


def turn_on_versioning(client, bucket):
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


def levels(queue):
    return {finding.check: finding.level for finding in examine_store(queue.store)}


def run_a_task(queue, *, burst=False):
    worker = Worker(queue, threads=1, sweep_interval=None)
    worker.task("stop")(lambda _: worker.stop())
    task = queue.submit("stop")
    worker.run(burst=burst)
    assert queue.get(task.id).status == "completed"


def test_versions_on_minio_are_noticed_under_the_policy_of_the_manual(tmp_path, caplog):
    if reason := missing("minio"):
        pytest.skip(reason)
    policy = json.loads(blocks(MANUAL, "json")[0])
    [command] = [each for each in blocks(MANUAL, "sh") if "lifecycle" in each]
    rules = json.loads(shlex.split(command)[-1])
    with (
        run_guarded(tmp_path, {"worker": policy}) as server,
        closing(server.client(ROOT_USER)) as client,
    ):
        with server.queue("worker") as queue:
            assert "versions" not in levels(queue)
            run_a_task(queue)
        turn_on_versioning(client, BUCKET)

        with server.queue("worker") as queue:
            found = levels(queue)
            assert (found["versions"], found["listings"]) == ("warn", "ok")
            run_a_task(queue, burst=True)
            assert WARNING not in caplog.text
        with server.queue("worker") as queue:
            run_a_task(queue)
            assert caplog.text.count(WARNING) == 1

        client.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration=rules)
        with server.queue(ROOT_USER) as queue:
            found = levels(queue)
            assert (found["versions"], found["lifecycle"]) == ("ok", "ok")


def test_doctor_fails_if_seaweedfs_hides_keys_behind_delete_markers(seaweed, caplog):
    server = evolve(seaweed, bucket=new_prefix())
    assert server.make_bucket()
    with closing(server.client()) as client:
        turn_on_versioning(client, server.bucket)
    with Queue(server.store()) as queue:
        store = queue.store
        for minute in range(4):
            store.put(f"index/{minute}/entry", b"1")
        store.delete([f"index/{minute}/entry" for minute in range(3)])
        hides_keys = not store.list("index/", limit=1)  # 4.18 does, and later releases need not

        assert levels(queue)["listings"] == ("fail" if hides_keys else "ok")
        run_a_task(queue)

    assert caplog.text.count(WARNING) == 1


def test_the_version_id_that_r2_sends_is_not_taken_for_versioning():
    store = Stub(Answer(headers={"ETag": '"1"', "x-amz-version-id": "7e6"}), Answer(204)).store()

    store.put("key", b"1")
    store.delete(["key"])

    assert not store.has_left_delete_marker


@pytest.mark.parametrize(
    ("method", "failure", "names_markers"),
    [
        ("list", ReadTimeoutError(endpoint_url=ENDPOINT), True),
        ("list", error(503, "RequestTimeout"), True),
        ("list", Answer(504, b"<html><body>nginx</body></html>"), True),
        ("list", ConnectTimeoutError(endpoint_url=ENDPOINT), False),
        ("list", error(500, "InternalError"), False),
        ("get", ReadTimeoutError(endpoint_url=ENDPOINT), False),
    ],
)
def test_only_a_listing_that_times_out_names_delete_markers(method, failure, names_markers):
    with pytest.raises(StoreUnavailable) as caught:
        getattr(Stub(failure).store(), method)("ready/")

    assert ("delete markers" in str(caught.value)) == names_markers
