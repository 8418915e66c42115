"""Run `make test-bucket` against a local server."""

import os
import re
import subprocess
import sys
from contextlib import contextmanager

from scripts.soak import REPO
from tests.support.s3_servers import new_prefix

SCRIPT = [sys.executable, "-m", "scripts.try_bucket"]


def run(server, *arguments, **env):
    return subprocess.run(
        [*SCRIPT, *arguments],
        cwd=REPO,
        env=os.environ | server.env | env,
        capture_output=True,
        text=True,
        check=False,
    )


def versions(client, bucket, prefix):
    pages = client.get_paginator("list_object_versions").paginate(Bucket=bucket, Prefix=prefix)
    return [
        (each["Key"], each["VersionId"], each["LastModified"])
        for page in pages
        for each in (*page.get("Versions", ()), *page.get("DeleteMarkers", ()))
    ]


@contextmanager
def among_others(server):
    """Give a URL that has a queue of the user's at it, and see that everything stays as it is."""
    prefix, client = new_prefix(), server.client()
    for key in ("/ready/1", "/locks/none", "/buquet-test-0123456789abcdef/a", "-other/a"):
        for body in (b"old", b"new"):
            client.put_object(Bucket=server.bucket, Key=prefix + key, Body=body)
    before = versions(client, server.bucket, prefix)
    assert len(before) >= 4
    yield server.url(prefix)
    assert versions(client, server.bucket, prefix) == before


def verdict(done):
    return re.search("^Verdict: (.*)", done.stdout, re.MULTILINE)[1]
