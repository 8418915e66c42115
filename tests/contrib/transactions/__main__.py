"""Runs random programs of transactions, and prints those that break the rule."""

import logging
import os
import sys
from argparse import ArgumentParser
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import django

from tests.contrib.transactions.programs import FEATURES
from tests.support.s3_servers import S3Server, run_seaweedfs
lazy from tests.contrib.transactions.places import running_app
lazy from tests.contrib.transactions.running import failure_of

FRAMEWORKS = ("django", "flask", "sqlalchemy")


def main():
    parser = ArgumentParser("python -m tests.contrib.transactions", description=__doc__)
    parser.add_argument("--framework", choices=FRAMEWORKS, nargs="+", default=FRAMEWORKS)
    parser.add_argument("--first", type=int, default=1000, help="the first seed")
    parser.add_argument("--programs", type=int, default=200, help="how many for each framework")
    parser.add_argument("--database", choices=["sqlite", "postgres", "mariadb"], default="sqlite")
    parser.add_argument("--store", choices=["sqlite", "postgres", "seaweed"], default="sqlite")
    parser.add_argument("--without", choices=FEATURES, nargs="+", default=())
    parser.add_argument("--show", type=int, default=1, help="how many of each kind of failure")
    parser.add_argument("--log", action="store_true", help="show buquet's log")
    given = parser.parse_args()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.contrib.django.project.settings"
    os.environ |= S3Server("").env | {"AWS_EC2_METADATA_DISABLED": "true"}
    del os.environ["BUQUET_ENDPOINT_URL"]
    django.setup()
    logging.basicConfig(level=logging.INFO if given.log else logging.CRITICAL)
    return sum(run(framework, given) for framework in given.framework)


def run(framework, given):
    """Run the programs in one framework, and return how many have failed."""
    kinds = Counter()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        server = stack.enter_context(run_seaweedfs(folder)) if given.store == "seaweed" else None
        app, stores = stack.enter_context(
            running_app(framework, given.database, given.store, folder, server)
        )
        for seed in range(given.first, given.first + given.programs):
            if failure := failure_of(app, stores, seed, given.without, shortens=False):
                kinds[failure[0]] += 1
                if kinds[failure[0]] <= given.show:
                    print((failure_of(app, stores, seed, given.without) or failure)[1], end="\n\n")
    print(f"{framework}: {kinds.total()} of {given.programs} programs failed.", flush=True)
    for kind, number in kinds.most_common():
        print(f"{number:6}  {kind}")
    return kinds.total()


if __name__ == "__main__":
    sys.exit(bool(main()))
