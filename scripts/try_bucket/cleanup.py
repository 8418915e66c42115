"""Removes everything under the prefix of a store, with old versions and delete markers."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from buquet.store import walk
from buquet.store.names import url_of
from buquet.store.s3 import S3Store
from buquet.store.s3.errors import classify
from buquet.store.s3.store import read_settings
from scripts.try_bucket.result import say

SETTLE = 2.0
"""Seconds for the last writes of killed processes to arrive, and between tries."""

ROUNDS = 5


def remove_all(store: S3Store) -> bool:
    """Remove what this user may, and say what is left. Return whether all objects are gone."""
    place = f"{url_of(store)}/"
    say(f"Removing {place} ...")
    store.clock.sleep(SETTLE)
    if problem := _until_empty(store, _remove_objects):
        say(f"Objects may be left under {place}. Delete them yourself. {problem}")
        return False
    problem = _until_empty(store, _remove_versions)
    if problem and read_settings(store).versioning != "":
        say(
            f"Removed the objects. If the bucket has versions, old ones and delete markers are "
            f"left under {place}. Removing them takes s3:ListBucketVersions and "
            f"s3:DeleteObjectVersion. {problem}"
        )
    else:
        say("Removed.")
    return True


def _until_empty(store: S3Store, remove: Callable[[S3Store], int]) -> str:
    """Remove until nothing is found; return why that failed, if it did."""
    problem = "They are still listed after they were deleted."
    for _ in range(ROUNDS):
        try:
            if not remove(store):
                return ""
        except Exception as error:  # noqa: BLE001 -- boto3 raises all kinds
            problem = str(error)
            if not classify(error).value.tries:  # a refusal, or the store has retried already
                break
            store.clock.sleep(SETTLE)
    return problem


def _remove_objects(store: S3Store) -> int:
    keys = [each.key for each in walk(store, "")]
    store.delete(keys)
    return len(keys)


def _remove_versions(store: S3Store) -> int:
    paginator = store.client.get_paginator("list_object_versions")
    found: Sequence[Any] = [
        each
        for page in paginator.paginate(Bucket=store.bucket, Prefix=store.prefix)
        for each in (*page.get("Versions", ()), *page.get("DeleteMarkers", ()))
        if each["Key"].startswith(store.prefix)  # this can't be undone, so trust no listing
    ]
    delete = partial(store.client.delete_object, Bucket=store.bucket)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda each: delete(Key=each["Key"], VersionId=each["VersionId"]), found))
    return len(found)
