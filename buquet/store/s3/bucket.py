"""The settings of a bucket, for advice only: buquet does not depend on them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from attrs import frozen

from buquet.store.s3.errors import BOTO_RETRIES, TRIES, judge
from buquet.store.s3.store import S3Store


@frozen
class BucketSettings:
    """The settings of a bucket. What the store does not tell, or not to this user, is None."""

    region: str | None
    endpoint: str
    versioning: str | None
    """`Enabled`, `Suspended`, or empty if it was never enabled."""
    rules: tuple[dict[str, Any], ...] | None
    """The lifecycle rules that are enabled, as S3 gives them."""
    failure: str
    """Why a setting is None, if the store or the network failed; otherwise empty."""


def read_settings(store: S3Store) -> BucketSettings:
    """Look up the settings of a bucket."""
    client, failures = store.client, [""]

    def ask(operation: Callable[..., Any]) -> Any:
        try:
            return operation(Bucket=store.bucket)
        except Exception as error:  # noqa: BLE001 -- whatever it is, nothing rests on it
            if judge(error, is_sent=True) in TRIES:
                failures.append(str(error).replace(BOTO_RETRIES, "").rstrip(".: "))
            return {} if "NoSuchLifecycleConfiguration" in str(error) else None

    versions = ask(client.get_bucket_versioning)
    lifecycle = ask(client.get_bucket_lifecycle_configuration)
    return BucketSettings(
        region=client.meta.region_name,
        endpoint=client.meta.endpoint_url,
        versioning=None if versions is None else versions.get("Status", ""),
        rules=None
        if lifecycle is None
        else tuple(rule for rule in lifecycle.get("Rules", ()) if rule.get("Status") == "Enabled"),
        failure=failures[-1],
    )
