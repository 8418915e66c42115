"""A bucket for the real `S3Store` in a simulated fleet. Only boto3 and the network are imitated.

docs/internals/benchmarks.md says which of the profiles' numbers are published or assumed.
"""

import math
import random
from bisect import bisect_left
from collections import Counter
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from botocore.exceptions import ClientError, ReadTimeoutError

from buquet.store import Conflict
from buquet.store.journal import JOURNAL
from buquet.store.s3 import S3Store
from buquet.store.s3 import client as s3_client
from tests.simulation.engine import SimClock, SimLocal

QUANTILES = (0, 0.5, 0.9, 0.99, 0.999, 1)

BULK_DELETE_IN_PUTS = 3
STRAGGLER_SECONDS = 5
CLASH_RATE = 0.5
"""The share of overlapping conditional writes to one key that gets a 409."""

MAX_CONNECTION_IDLE_SECONDS = 5
MAX_REQUESTS_PER_CONNECTION = 100


class Profile(NamedTuple):
    """How a bucket answers. Times are in milliseconds; a tuple has one for each of `QUANTILES`."""

    get: tuple
    put: tuple
    conditional_put: tuple
    list: tuple
    thousand_keys: float
    """What a full page adds to a listing."""
    connect: float
    fault_rate: float
    """The share of requests that gets a 500. As many take `STRAGGLER_SECONDS`."""


PROFILES = {
    "aws": Profile(
        get=(9, 24, 42, 100, 200, 600),
        put=(18, 30, 54, 88, 200, 600),
        conditional_put=(25, 40, 60, 103, 200, 600),
        list=(15, 24, 29, 46, 200, 600),
        thousand_keys=100,
        connect=15,
        fault_rate=1e-4,
    ),
    "aws-slow": Profile(
        get=(25, 63, 72, 78, 118, 600),
        put=(50, 100, 150, 195, 274, 900),
        conditional_put=(50, 100, 150, 195, 274, 900),
        list=(30, 63, 100, 200, 400, 900),
        thousand_keys=200,
        connect=50,
        fault_rate=1e-3,
    ),
    "far": Profile(
        get=(60, 110, 200, 450, 900, 2000),
        put=(120, 197, 340, 700, 1400, 3000),
        conditional_put=(120, 197, 340, 700, 1400, 3000),
        list=(70, 130, 240, 500, 1000, 2000),
        thousand_keys=400,
        connect=150,
        fault_rate=1e-3,
    ),
}


class Request(NamedTuple):
    """A call of a boto3 client."""

    process: object
    method: str
    params: dict

    @property
    def operation(self):
        return self.method.partition("_")[0]

    @property
    def key(self):
        return self.params.get("Key") or self.params.get("Prefix", "")

    @property
    def is_conditional_put(self):
        return self.operation == "put" and bool(self.params.keys() & {"IfMatch", "IfNoneMatch"})


def error(status, code):
    response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return ClientError(response, "")


class Cloud:
    """The server in front of a fleet's bucket."""

    def __init__(self, fleet, profile, seed):
        self.engine = fleet.engine
        self.profile = PROFILES[profile]
        self.fault = lambda request: None
        """Tells whether the server `refuses` a request or `hangs`. Either way it has no effect."""
        self.delay = lambda request: 0
        """Tells how many seconds a busy server adds to a request."""
        self._bucket = fleet.bucket
        self._calls = fleet.calls
        self._chance = random.Random(f"network {seed}")
        self._writes_in_flight = Counter()

    @contextmanager
    def serving(self):
        """Connect all S3 stores to this server, and seed the pauses between their retries."""

        def create_client(owner, timeout):
            return Client(self, owner._clock._process, owner.hooks.store_clock, timeout)

        with (
            mock.patch.object(s3_client.S3Client, "_create", create_client),
            mock.patch("buquet.store.patience._random", self._chance),
        ):
            yield

    def store(self, process):
        store = S3Store("simulated", clock=SimClock(process))
        store._client._local = SimLocal()
        return store

    def draw_seconds(self, request):
        """Return how long a request takes, without its connection and its listed keys."""
        if self._chance.random() < self.profile.fault_rate:
            return STRAGGLER_SECONDS
        name = "conditional_put" if request.is_conditional_put else request.operation
        times = self.profile.put if name == "delete" else getattr(self.profile, name)
        quantile = self._chance.random()
        upper = max(bisect_left(QUANTILES, quantile), 1)
        lower = upper - 1
        fraction = (quantile - QUANTILES[lower]) / (QUANTILES[upper] - QUANTILES[lower])
        seconds = times[lower] * (times[upper] / times[lower]) ** fraction / 1000
        return seconds * BULK_DELETE_IN_PUTS if request.method == "delete_objects" else seconds

    def send(self, request, seconds, respond):
        """Have a request arrive in `seconds`, even if its sender gives up or dies meanwhile."""
        fault = self.fault(request)
        if fault == "hangs":
            return
        arrival = self.engine.time + seconds
        if refusal := self._refusal(request, fault):
            self.engine.at(arrival, partial(respond, refusal))
            return

        def arrive():
            self._writes_in_flight[request.key] -= request.is_conditional_put
            respond(getattr(self, f"_{request.method}")(request.params))

        self._writes_in_flight[request.key] += request.is_conditional_put
        self.engine.at(arrival, arrive)

    def _refusal(self, request, fault):
        if fault == "refuses":
            return error(503, "SlowDown")
        if self._chance.random() < self.profile.fault_rate:
            return error(500, "InternalError")
        self._calls[request.operation] += 1  # only now, so that server errors cost nothing
        overlaps = request.is_conditional_put and self._writes_in_flight[request.key]
        if overlaps and self._chance.random() < CLASH_RATE:
            return error(409, "ConditionalRequestConflict")
        return None

    def _get_object(self, params):
        stored = self._bucket.get(params["Key"])
        if stored is None:
            return error(404, "NoSuchKey")
        if stored.etag == params.get("IfNoneMatch"):
            return error(304, "304")
        return {"ETag": stored.etag, "Body": BytesIO(stored.body)}

    def _put_object(self, params):
        condition = {"if_match": params.get("IfMatch"), "if_absent": "IfNoneMatch" in params}
        etag = self._bucket.put(params["Key"], params["Body"], **condition)
        if isinstance(etag, Conflict):
            self._calls["refused"] += 1
            return error(412, "PreconditionFailed")
        self._calls["record"] += params["Key"].startswith(JOURNAL)
        return {"ETag": etag}

    def _list_objects_v2(self, params):
        after = params.get("StartAfter", "")
        page = self._bucket.list(params["Prefix"], after=after, limit=params["MaxKeys"])
        self._calls["keys"] += len(page)
        contents = [
            {"Key": listed.key, "LastModified": listed.modified.replace(microsecond=0)}
            for listed in page
        ]
        return {"Contents": contents}

    def _delete_object(self, params):
        if "IfMatch" not in params:
            self._bucket.delete([params["Key"]])
        elif not self._bucket.delete_if(params["Key"], params["IfMatch"]):
            return error(412, "PreconditionFailed")
        return {}

    def _delete_objects(self, params):
        self._bucket.delete(each["Key"] for each in params["Delete"]["Objects"])
        return {}


class Client:
    """A boto3 client, with its timeout and its pool of connections."""

    meta = SimpleNamespace(
        events=SimpleNamespace(register=lambda *_: None, unregister=lambda *_: None),
        region_name="simulated",
        endpoint_url="none",
    )

    def __init__(self, cloud, process, store_clock, timeout):
        self._cloud = cloud
        self._process = process
        self._clock = SimClock(process)
        self._store_clock = store_clock
        self._timeout = timeout or s3_client.READ_TIMEOUT_SECONDS
        self._idle_connections = []

    def __getattr__(self, method):
        return lambda **params: self._call(Request(self._process, method, params))

    def close(self):
        self._idle_connections.clear()

    def _call(self, request):
        sent_at = self._clock.monotonic()
        s3_client._sent_at.set(sent_at)
        request_count = self._take_connection()
        response, date = self._exchange(request)
        self._store_clock.observe(date, sent_at, self._clock.monotonic())
        is_error = isinstance(response, ClientError)
        status = response.response["ResponseMetadata"]["HTTPStatusCode"] if is_error else 200
        if status < 500 and request.method != "delete_objects":
            self._idle_connections.append((self._clock.monotonic(), request_count + 1))
        if is_error:
            raise response
        return response

    def _take_connection(self):
        """Reuse a connection or open one. Return how many requests it has carried."""
        used_at, count = self._idle_connections.pop() if self._idle_connections else (-math.inf, 0)
        is_open = self._clock.monotonic() - used_at <= MAX_CONNECTION_IDLE_SECONDS
        if is_open and count < MAX_REQUESTS_PER_CONNECTION:
            return count
        self._clock.sleep(self._cloud.profile.connect / 1000)
        return 0

    def _exchange(self, request):
        """Send a request, and return its response and that response's date."""
        self._process.check_alive()
        engine = self._cloud.engine
        timeout_at = engine.time + self._timeout
        one_way = (self._cloud.draw_seconds(request) + self._cloud.delay(request)) / 2
        responses = []
        self._cloud.send(request, one_way, responses.append)
        self._clock.sleep(min(one_way, self._timeout))
        if responses:
            [response] = responses
            date = engine.now().replace(microsecond=0)
            key_count = len(response.get("Contents", ())) if isinstance(response, dict) else 0
            way_back = one_way + key_count * self._cloud.profile.thousand_keys / 1e6
            if engine.time + way_back < timeout_at:
                self._clock.sleep(way_back)
                return response, date
        self._clock.sleep(timeout_at - engine.time)
        raise ReadTimeoutError(endpoint_url="none")
