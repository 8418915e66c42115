"""The `atomic` group: small transactions with submits, beside 0.14, peers and the floor."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from secrets import token_hex

from buquet.version import VERSION
from scripts.bench.django_rows import PROCRASTINATE, TASKS_DB, installed
from scripts.bench.figures import Beside, Figure, at_most, ratios
from scripts.bench.settings import REPO, Settings, folder
from tests.released.code import unpack
from tests.support.postgres import Postgres, postgres_server

BASELINE = "3985b612"
"""The commit of buquet 0.14."""

SAME_DATABASE = "the app's PostgreSQL database"
AIM_BY_CALLS_BY_STORE = {
    SAME_DATABASE: {1: 0.35, 10: 0.25},
    "another PostgreSQL database": {1: 0.7, 10: 0.7},
    "SQLite": {1: 0.7, 10: 0.7},
}
PEER_BY_STORE = {SAME_DATABASE: PROCRASTINATE, "SQLite": TASKS_DB}
"""Django queues that keep their tasks in the app's own database."""

SUBMITS_PER_RUN = 100

SCRIPT = Path(__file__).with_name("contestants") / "run_atomic.py"


def measure(settings: Settings) -> Iterator[Figure]:
    """Time each framework with each store. The contestants take turns."""
    with postgres_server(fsync=True) as server, folder() as home:
        unpack(BASELINE, home / "old")
        for app in ("Django", "SQLAlchemy"):
            for store, aim_by_calls in AIM_BY_CALLS_BY_STORE.items():
                with ExitStack() as stack:
                    processes = {
                        ("buquet", release): stack.enter_context(
                            _start(sys.executable, tree, app, *_urls(store, server, home))
                        )
                        for release, tree in ((VERSION, REPO), ("0.14", home / "old"))
                    }
                    if app == "Django" and (peer := PEER_BY_STORE.get(store)):
                        python, release = installed(peer)
                        for who, version in ((peer.package, release), ("floor", "")):
                            process = _start(python, home, who, *_urls(store, server, home))
                            processes[who, version] = stack.enter_context(process)
                    for calls, aim in aim_by_calls.items():
                        what = f"{app}, queue in {store}: {calls} in a transaction"
                        yield from _compare(settings, processes, what, calls, aim)


def _urls(store: str, server: Postgres, home: Path) -> tuple[str, str]:
    """Return a new database for the app, and a new store."""
    if store == "SQLite":
        return f"sqlite:///{home}/{token_hex(4)}.db", f"sqlite:///{home}/{token_hex(4)}.db"
    database = server.create_database()
    return database, database if store == SAME_DATABASE else server.create_database()


def _start(python: str | Path, tree: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [python, SCRIPT, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": str(tree)},
    )


def _compare(
    settings: Settings,
    processes: dict[tuple[str, str], subprocess.Popen[str]],
    what: str,
    calls: int,
    aim: float,
) -> Iterator[Figure]:
    transactions = settings.sized(SUBMITS_PER_RUN // calls)
    _, *runs = (  # the first run warms up
        [_ask(process, f"{transactions} {calls}") for process in processes.values()]
        for _ in range(settings.runs + 1)
    )
    for column, kind in enumerate(("time", "CPU time")):
        cells = tuple(
            Beside(
                who=who,
                version=release,
                how=release,
                unit="ms",
                runs=tuple(run[number][column] for run in runs),
            )
            for number, (who, release) in enumerate(processes)
        )
        yield Figure(
            what=f"{what}, {kind} / that of 0.14",
            unit="x",
            runs=ratios(*cells[:2]),
            aim=None if column else at_most(aim),
            beside=cells,
        )


def _ask(process: subprocess.Popen[str], line: str) -> tuple[float, float]:
    print(line, file=process.stdin, flush=True)
    time, cpu_time = next(process.stdout or iter("")).split()
    return float(time), float(cpu_time)
