"""Runs a command of buquet in which a day lasts a second, and that may be killed halfway.

Usage: `python -m tests.integration.mortal_command WRITES ARGUMENT...`. The process is killed as it
begins to write or prune a batch for the WRITES-th time, or never with 0.
"""

import os
import signal
import sys
from datetime import timedelta
from itertools import count

from buquet.__main__ import main
from buquet.client import prune
from buquet.client.copy import order
from buquet.core import codec, copies, dependencies
from buquet.store.postgres.store import PostgresStore
from buquet.store.s3 import S3Store
from buquet.store.sqlite import SqliteStore


def dying(act, numbers, last):
    def act_or_die(*arguments):
        if next(numbers) == last:
            os.kill(os.getpid(), signal.SIGKILL)
        return act(*arguments)

    return act_or_die


if __name__ == "__main__":
    for module in (prune, order, copies):
        module.MIN_PRUNE_AGE = timedelta(seconds=1)
    dependencies.MARK_LIFETIME = timedelta(seconds=1)
    numbers, last = count(1), int(sys.argv.pop(1))
    codec.encode_batch = dying(codec.encode_batch, numbers, last)
    for store in (PostgresStore, S3Store, SqliteStore):
        store.delete_if = dying(store.delete_if, numbers, last)
    main()
