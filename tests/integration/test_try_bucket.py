"""`make test-bucket`, on servers that are started here: see scripts/try_bucket."""

import os
import re
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from buquet.core.keys import DOORBELL
from buquet.testing import conformance
from scripts.soak import REPO
from scripts.try_bucket.cleanup import remove_all
from scripts.try_bucket.trial import Trial
from tests.integration.try_bucket import among_others, run, verdict
from tests.security import guarded
from tests.support.marks import heavy
from tests.support.processes import await_true
from tests.support.proxy import Proxy
from tests.support.s3_servers import missing, run_minio

MAKE = ["make", "--old-file=.venv/.ready", f"BIN={Path(sys.executable).parent}", "test-bucket"]


@pytest.fixture
def minio_folder(tmp_path):
    if reason := missing("minio"):
        pytest.skip(reason)
    return tmp_path


@pytest.fixture
def versioned_minio(minio_folder):
    with run_minio(minio_folder) as server:
        server.client().put_bucket_versioning(
            Bucket=server.bucket, VersioningConfiguration={"Status": "Enabled"}
        )
        yield server


@pytest.mark.heavy
def test_seaweedfs_passes_and_other_objects_stay(seaweed):
    with among_others(seaweed) as url:
        done = run(seaweed, url, BUQUET_URL=url)

    assert done.returncode == 0, done.stdout + done.stderr
    first, *_, row = done.stdout.splitlines()
    assert re.search(r"\$0\.\d\d", first)
    assert verdict(done) == "passes conformance, races and the soak."
    assert re.fullmatch(r"\| [A-Z ]+ \| passes .* GET \d+ ms .* 3\.\d\d PUT, [^|]* \|", row)
    assert re.search(r"idle worker \d+ ms .* 2 PUT, 1 GET for a lone submit", row)


@pytest.mark.heavy
def test_the_two_gaps_of_minio_are_named_and_no_version_is_left(versioned_minio):
    with among_others(versioned_minio) as url:
        done = run(versioned_minio, url)

    assert done.returncode == 0, done.stdout + done.stderr
    assert verdict(done) == (
        "runs tasks correctly, but can't be pruned: it lacks updating only what exists (If-Match) "
        "and deleting only what is unchanged (If-Match)."
    )


class Careless(Proxy):
    """Drops some conditions of writes."""

    dropped = ()

    def forward(self, method, path, headers, body):
        kept = {name: value for name, value in headers.items() if name not in self.dropped}
        return super().forward(method, path, kept if method == "PUT" else headers, body)


@pytest.mark.parametrize("header", ["If-None-Match", "If-Match"])
def test_a_store_that_ignores_a_condition_fails(moto, header):
    with closing(Careless(moto)) as proxy, among_others(moto) as url:
        proxy.dropped = (header,)
        done = run(proxy.server, url)

    assert done.returncode == 1
    assert re.match(rf"fails: .*\({header}", verdict(done))


@pytest.mark.parametrize("drops", [1, 2])
def test_a_commit_without_a_clear_response_is_repeated_not_failed(
    moto, proxy_for, capsys, monkeypatch, drops
):
    """MinIO closes the connection after a refusal, and the next write may be sent on it."""
    monkeypatch.setattr(conformance, "new_key", iter(["first", "second"]).__next__)
    proxy = proxy_for(moto)
    for _ in range(drops):
        proxy.drop_request("PUT", "/first/c")
    with closing(proxy.server.store()) as store:
        trial = Trial("", store, REPO)

        assert trial._passes("test_several_commits_are_each_on_their_own_condition")

    assert ("repeating" in capsys.readouterr().out) == (drops == 2)  # else only that commit is


class Cached(Proxy):
    """Keeps the first doorbell that it reads, as a cache in front of a bucket may."""

    kept = None

    def forward(self, method, path, headers, body):
        if method != "GET" or not path.endswith(DOORBELL):
            return super().forward(method, path, headers, body)
        status, fields, content = self.kept or super().forward(method, path, headers, body)
        undated = [each for each in fields if each[0].lower() != "date"]  # or clocks would stop
        self.kept = (status, undated, content) if status == 200 else None
        return status, undated, content


def test_a_store_whose_doorbell_keeps_its_etag_fails(moto, monkeypatch):
    monkeypatch.setattr("scripts.try_bucket.trial.POLL_MAX", 1.0)
    with closing(Cached(moto)) as proxy:
        monkeypatch.setenv("BUQUET_ENDPOINT_URL", proxy.server.endpoint)

        with pytest.raises(AssertionError, match="no new etag of ready/~doorbell"):
            Trial(moto.url(), None, REPO).doorbell()


class Racy(Proxy):
    """Honours conditions, but lets all who create a key win in the fifth race."""

    def __init__(self, server):
        super().__init__(server)
        self.races = []

    def forward(self, method, path, headers, body):
        if body == b"3" and "If-None-Match" in headers:
            self.races.append(path)
        answer = super().forward(method, path, headers, body)
        is_lost = answer[0] == 412 and len(self.races) >= 5 and "If-None-Match" in headers
        return super().forward(method, path, {"Host": headers["Host"]}, body) if is_lost else answer


def test_a_store_that_fails_only_some_races_fails_even_with_assertions_off(moto):
    with closing(Racy(moto)) as proxy:
        done = run(proxy.server, moto.url(), PYTHONOPTIMIZE="1")

    assert done.returncode == 1
    assert "races ..." in done.stdout
    assert verdict(done).startswith('fails: "of many who create one wins"')


@pytest.mark.parametrize(
    ("number", "busy_with"),
    [
        heavy(signal.SIGINT, "soak/workers/"),
        (signal.SIGTERM, "conformance/"),
        (signal.SIGHUP, "conformance/"),
    ],
    ids=["Ctrl-C", "SIGTERM", "hangup"],
)
def test_after_a_signal_no_version_and_no_process_is_left(versioned_minio, number, busy_with):
    server = versioned_minio
    with (
        among_others(server) as url,
        subprocess.Popen(
            [*MAKE, f"URL={url}"],
            cwd=REPO,
            env=os.environ | server.env,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as make,
    ):
        line = next(line for line in make.stdout if line.startswith("It works under"))
        with closing(server.store(re.search(r"s3://[^/]+/(\S+)", line)[1])) as store:
            await_true(lambda: make.poll() is not None or store.list(busy_with), within=300)
        assert make.poll() is None, make.stdout.read()
        started = psutil.Process(make.pid).children(recursive=True)
        # A terminal signals the whole group, and `kill` only make.
        (os.kill if number == signal.SIGTERM else os.killpg)(make.pid, number)
        next(line for line in make.stdout if line.startswith("Removing"))
        started[0].send_signal(number)  # an impatient user
        rest = make.stdout.read()

    assert rest.splitlines()[:2] == ["Removed.", "No verdict: the test was interrupted."]
    assert make.returncode != 0
    assert len(started) >= 2
    await_true(lambda: not any(map(is_alive, started)))


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize(
    ("denied", "is_clean", "words"),
    [
        ("s3:DeleteObjectVersion", True, "old ones and delete markers are left"),
        ("s3:DeleteObject", False, "Objects may be left"),
    ],
)
def test_objects_that_cannot_be_removed_are_reported(minio_folder, capsys, denied, is_clean, words):
    statements = [
        {"Effect": effect, "Action": [action], "Resource": ["arn:aws:s3:::*"]}
        for effect, action in (("Allow", "s3:*"), ("Deny", denied))
    ]
    policy = {"Version": "2012-10-17", "Statement": statements}
    with guarded.run_guarded(minio_folder, {"user": policy}) as server:
        server.client(guarded.ROOT).put_bucket_versioning(
            Bucket=guarded.BUCKET, VersioningConfiguration={"Status": "Enabled"}
        )
        with server.queue("user", "trial") as queue:
            queue.submit("job")

            assert remove_all(queue.store) is is_clean
            assert (queue.store.list("") == []) is is_clean

    said = capsys.readouterr().out
    assert words in said
    assert "s3://my-bucket/trial/" in said


@pytest.mark.parametrize(
    ("url", "code", "words"),
    [
        ("", 2, "No bucket specified. Name one: make test-bucket URL=s3://"),
        ("my-bucket", 2, "must begin with s3://"),
        ("sqlite:///queue.db", 2, "must begin with s3://"),
        ("s3://", 2, "is not a store URL"),
        ("s3://buquet-tests/a/../b", 2, "can't be used"),
        ("s3://no-such-bucket/prefix", 5, "does not exist"),
    ],
)
def test_a_missing_or_bad_url_is_one_line(moto, url, code, words):
    done = run(moto, url, BUQUET_URL=moto.url())

    (line,) = done.stderr.splitlines()
    assert done.returncode == code
    assert words in line
