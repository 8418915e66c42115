"""MinIO with identities, each of which may do what a policy allows and nothing else."""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import boto3
from attrs import frozen

from buquet import Queue
from buquet.store.s3 import S3Store
from tests.support.s3_servers import ACCESS_KEY, REGION, SECRET_KEY, run_minio

BUCKET = "my-bucket"
ROOT = "root"

Policy = dict[str, Any]


@frozen
class Guarded:
    """A server with one bucket, and an identity for each policy, called as it is."""

    endpoint: str
    keys: dict[str, tuple[str, ...]]
    """The key, the secret and any session token of each identity."""

    def session(self, name: str) -> boto3.Session:
        """The credentials of an identity."""
        return boto3.Session(*self.keys[name], region_name=REGION)

    def client(self, name: str, service: str = "s3") -> Any:
        """A boto3 client of an identity."""
        return self.session(name).client(service, endpoint_url=self.endpoint)

    def queue(self, name: str, prefix: str = "prefix") -> Queue:
        """The queue, as an identity may use it."""
        session = self.session(name)
        store = S3Store(BUCKET, prefix, session=session, endpoint_url=self.endpoint)
        return Queue(store)


@contextmanager
def run_guarded(folder: Path, policies: Mapping[str, Policy]) -> Iterator[Guarded]:
    """Run the server until the block is left."""
    with run_minio(folder) as minio:
        server = Guarded(minio.endpoint, {ROOT: (ACCESS_KEY, SECRET_KEY)})
        with closing(server.client(ROOT)) as s3, closing(server.client(ROOT, "sts")) as sts:
            s3.create_bucket(Bucket=BUCKET)
            s3.put_object(Bucket=BUCKET, Key="prefix/locks/none", Body=b"")
            for name, policy in policies.items():
                given = sts.assume_role(  # MinIO ignores the role
                    RoleArn="arn:aws:iam::0:role/any",
                    RoleSessionName=name,
                    Policy=json.dumps(policy),
                )["Credentials"]
                server.keys[name] = (
                    given["AccessKeyId"],
                    given["SecretAccessKey"],
                    given["SessionToken"],
                )
        yield server
