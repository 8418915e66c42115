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

    seconds = 0
    """The monotonic time at which attempts start."""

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
        self.scheduler.update(NOW + seconds, seconds, may_claim=may_claim, idle_threads=2)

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
        request = self.scheduler.scan_begun(kind)
        while request:
            page = [Listed(key, MOMENT) for key in self.index if key > request.after]
            request = self.scheduler.page_listed(kind, page[: request.limit]).next_page
        self.scheduler.scan_ended(kind)

    def ask(self, kind, key, record):
        request = LimitRequest(key, OPTIONS[kind]["limit"], kind, tasks=1)
        self.request(request, record)

    def request(self, request, record):
        assert self.scheduler.begin_limit_request(request)
        self.scheduler.limit_request_ended(request, self.scheduler.limit_read(request, record, 0))

    def write(self, reserved, wins, *, starts=True):
        """Claim some of a reservation's tasks, and return the claims."""
        details = {"limit": reserved.limit, "is_old": reserved.is_old, "tenant": reserved.tenant}
        claims = [Claim(each, 0, **details) for each in reserved.tasks[:wins]]
        self.scheduler.claims_written(reserved, claims)
        return [self.scheduler.start_claim(self.seconds) for _ in claims] if starts else claims

    def claim(self, kind, key="", *, wins=1):
        if key:
            self.ask(kind, key, LimitRecord())
        reserved = self.scheduler.reserve("", [task(kind)], key, is_next=True)
        for claim in self.write(reserved, wins):
            self.scheduler.attempt_ended(claim, 0)  # it keeps its limits until `finish`
            self.claims.append(claim)

    def lose(self, kind, key=""):
        self.claim(kind, key, wins=0)

    def finish(self):
        self.scheduler.claims_ended([self.claims.pop()])

    def order(self):
        """Return the numbers of the entries, as they are handed out."""
        return [self.read_and_drop().entry.micros for _ in iter(self.scheduler.first_batch, None)]

    def read_and_drop(self):
        """Read the next batch, find it finished, and return it."""
        first = self.scheduler.first_batch()
        self.scheduler.begin_read(first)
        self.scheduler.entry_dropped(first.entry.key)
        self.scheduler.reads_ended([first])
        return first
