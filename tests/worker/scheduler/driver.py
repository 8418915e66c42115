"""Drives a scheduler without threads or a store."""

import math
from datetime import UTC, datetime, timedelta
from itertools import count

from buquet import Limit
from buquet.core import keys
from buquet.core.slots import Holder, LimitRecord
from buquet.handlers.handler import Handler
from buquet.store import Listed
from buquet.worker.jobs import Claim
from buquet.worker.messages import LimitRequest, ScanKind
from buquet.worker.scheduler import Scheduler, Usage
from buquet.worker.settings import Settings
from tests.support.helpers import World

NOW, NEVER = 1_800_000_000, math.inf
MOMENT = datetime.fromtimestamp(NOW, UTC)
OPTIONS = {
    "plain": {},
    "report": {},
    "single": {"concurrency": 1},
    "slow": {"rate": "1/m"},
    "rated": {"rate": "1/s"},
    "locked": {"limit": Limit("locked", concurrency=1)},
    "hourly": {"limit": Limit("hourly", rate="1/h")},
}
SPENT = LimitRecord(last_start=NOW - 600)
HELD = LimitRecord(holders=(Holder("peer", 1, MOMENT + timedelta(minutes=1)),))


def task(kind, **options):
    return World().queue().submit(kind, **options)


class Driver:
    """Plays the threads and the store of a worker."""

    def __init__(self, *events, threads=2, is_remote=True, is_database=False):
        minute = timedelta(minutes=1)
        settings = Settings(
            id="me",
            threads=threads,
            lease=minute,
            poll_min=None,
            poll_max=minute / 12,
            sweep_interval=None,
        )
        self.usage = Usage()
        groups_commits = is_database or not is_remote
        self.scheduler = Scheduler(
            settings, self.usage, NOW, is_remote=is_remote, groups_commits=groups_commits, salt=1
        )
        self.index, self.claims, self._numbers = [], [], count()
        self.at(0)
        self.scheduler.handlers_changed(
            {kind: Handler(kind, task, each) for kind, each in OPTIONS.items()}
        )
        for name, *arguments in events:
            getattr(self, name)(*arguments)

    def at(self, seconds, may_claim=True):
        self.scheduler.update(
            NOW + seconds, seconds, may_claim=may_claim, idle_threads=2, unstarted_tasks=0
        )

    def pause(self, *names):
        self.scheduler.pauses_read(names)

    def submit(self, kind="plain", labels="", priority=0, ttl=None, second=0, size=1):
        """Add an entry that is newer than all before it."""
        number, expires = next(self._numbers), None if ttl is None else NOW + ttl
        batch_id = keys.new_batch_id(number << 96, 0)
        entry = keys.Entry(
            NOW // 60 - 1,
            batch_id,
            1,
            "a",
            priority,
            size,
            expires,
            kind,
            second * 10**6 + number,
            labels,
        )
        self.index.append(entry.key)

    def scan(self, kind=ScanKind.LOOK_BACK):
        request = self.scheduler.finder.scan_begun(kind)
        while request:
            page = [Listed(key, MOMENT) for key in self.index if key > request.after]
            request = self.scheduler.finder.page_listed(kind, page[: request.limit]).next_page
        self.scheduler.scan_ended(kind)

    def ask(self, kind, key, record):
        requests = self.scheduler.limit_requests
        request = LimitRequest(key, OPTIONS[kind]["limit"], kind, tasks=1)
        assert requests.begin(request)
        write = requests.decide_write(request, record, 0)
        requests.postpone_batches_if_closed(key)
        requests.end(request, write)

    def claim(self, kind, key="", *, wins=1):
        if key:
            self.ask(kind, key, LimitRecord())
        reserved = self.scheduler.reservations.reserve("", [task(kind)], key, is_next=True)
        self.scheduler.reservations.settle(reserved, wins)
        self.claims.append(Claim(reserved.tasks[0], 0, limit=key))

    def lose(self, kind, key=""):
        self.claim(kind, key, wins=0)

    def finish(self):
        self.scheduler.reservations.claim_ended(self.claims.pop())

    def order(self):
        """Return the numbers of the entries, as they are handed out."""
        found = []
        while first := self.scheduler.order.first():
            found.append(first.entry.micros)
            self.scheduler.reads.begin(first)
            self.scheduler.finder.entry_dropped(first.entry.key)
            self.scheduler.reads.end([first])
        return found
