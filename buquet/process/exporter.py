"""Serves Prometheus metrics of this process, or the sums of several.

Several processes count in files of one folder, which their supervisor reads. A process that
replaces another continues with its files. So nothing that was counted is lost, and the number of
files does not grow.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

from attrs import define, frozen
from prometheus_client import (
    REGISTRY,
    CollectorRegistry,
    multiprocess,
    start_http_server,
    values,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from buquet.clock import SystemClock
from buquet.errors import BuquetError
from buquet.events.lazy_metrics import MULTIPROCESS_DIR_ENV_VAR
from buquet.process.temporary import temporary_folder

logger = logging.getLogger(__name__)

PROCESS_NUMBER_VARIABLE = "BUQUET_METRICS_NUMBER"
"""The environment variable with a supervised process's number, which names its metrics files."""


def serve(port: int | None, host: str, registry: CollectorRegistry = REGISTRY) -> None:
    """Serve metrics from a thread, if a port is given. Port 0 picks any free port.

    Raises:
        BuquetError: if the address can't be used.
    """
    if port is None:
        return
    try:
        server, _ = start_http_server(port, host, registry)
    except OSError as error:
        raise BuquetError(
            f"Metrics can't be served at {host}:{port}: {error.strerror}. "
            "Choose another --metrics-port or --metrics-host."
        ) from error
    logger.info("Metrics are at http://%s:%d/metrics.", host, server.server_port)


@frozen
class _StartTime:
    """The start of a supervisor, by which alerts tell new counts from old ones.

    A single process has this metric on Linux. A `Gauge` would write a file to any folder that the
    user's environment names.
    """

    _seconds: float

    def collect(self) -> list[GaugeMetricFamily]:
        return [GaugeMetricFamily("process_start_time_seconds", "When it started.", self._seconds)]


@define(eq=False)
class _Crashes:
    """A supervisor's count of crashes. Like `_StartTime`, it must not write a metrics file."""

    count: int = 0

    def collect(self) -> list[CounterMetricFamily]:
        text = "Worker processes that were killed, or exited with an error."
        return [CounterMetricFamily("buquet_process_crashes", text, self.count)]


_crashes = _Crashes()


def count_crash() -> None:
    """Count a supervised process that was killed, or has exited with an error."""
    _crashes.count += 1


@contextmanager
def serving_summed_metrics(
    port: int | None, host: str
) -> Iterator[Callable[[int], dict[str, str]]]:
    """Serve the summed metrics of several processes within the block, if a port is given.

    Yields:
        A function that gives the environment of the n-th process, which tells it where to count.
    """
    if port is None:
        yield lambda _: {}
        return
    with temporary_folder("metrics") as folder:
        registry = CollectorRegistry()
        multiprocess.MultiProcessCollector(registry, folder)
        registry.register(_StartTime(SystemClock().now().timestamp()))
        registry.register(_crashes)
        serve(port, host, registry)
        yield lambda number: {
            MULTIPROCESS_DIR_ENV_VAR: folder,
            PROCESS_NUMBER_VARIABLE: str(number),
        }


def drop_gauges(environment: Mapping[str, str]) -> None:
    """Drop the gauges of a process that has exited, given its environment. Its counts stay."""
    if number := environment.get(PROCESS_NUMBER_VARIABLE):
        with suppress(OSError):  # Windows refuses while a scrape has the file open
            multiprocess.mark_process_dead(number, environment[MULTIPROCESS_DIR_ENV_VAR])


def keep_metrics_in_shared_files() -> None:
    """Write this process's metrics to the files that its supervisor sums, if it serves metrics."""
    number = os.environ.pop(PROCESS_NUMBER_VARIABLE, None)
    if number is None:
        return
    pid = os.getpid()

    def name() -> str:
        if os.getpid() in _number_by_fork:
            return f"{number}-{_number_by_fork[os.getpid()]}"
        return number if os.getpid() == pid else str(os.getpid())  # a handler may have forked

    values.ValueClass = values.MultiProcessValue(name)


_number_by_fork: dict[int, int] = {}


def number_this_fork(number: int) -> None:
    """Have a child of a worker's pool continue with the files of the child that it replaces."""
    _number_by_fork[os.getpid()] = number


def keep_metrics_in_memory() -> None:
    """Keep this process's metrics in memory, not in the supervisor's folder of metrics files.

    This is for the children that run isolated handlers, each of which would leave files there.
    """
    values.ValueClass = values.MutexValue
