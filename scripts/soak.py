"""Kill, stop and hold workers at random while tasks are submitted, and see that none is lost.

Every task whose submit was acknowledged must end, and end once: its history has one final change.
Tasks with the same order key must run one at a time, in the order of their submits.

    python scripts/soak.py --seconds 60 --store seaweedfs
    python scripts/soak.py --store postgres --restricted-role --with-last-release
"""

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from attrs import define, evolve, field, frozen

REPO = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(REPO))

from buquet import (  # noqa: E402 -- of this very tree, and not another that is installed
    Queue,
    RetryPolicy,
    StoreError,
    SubmitManyError,
    SubmitUnclear,
    Task,
    TaskNotFound,
    WaitTimeout,
    connect,
)
from buquet.process.exits import FAILED  # noqa: E402
from scripts.postgres_stats import count_deadlocks  # noqa: E402
from scripts.soak_order import OrderedSubmit, RunLog, find_disorder  # noqa: E402
from tests.released import RELEASES  # noqa: E402
from tests.released.code import unpack  # noqa: E402
from tests.support.postgres import Postgres, postgres_programs, postgres_server  # noqa: E402
from tests.support.s3_servers import ACCESS_KEY, REGION, SECRET_KEY, missing, run_seaweedfs  # noqa: E402

ENDINGS = [*16 * ["complete"], "retry", "reschedule", "fail"]
SECONDS = [0.0, 0.0, 0.01, 0.05, 0.1, 0.5]
ORDER_KEYS = ["a", "b", "c", "d"]
SIGNALS = {"kills": signal.SIGKILL, "stops": signal.SIGTERM, "holds": signal.SIGSTOP}
FORCED_EXIT_MESSAGE = "The process did not exit on its own."


@frozen(kw_only=True)
class Settings:
    """What is asked for."""

    seconds: float = 60.0
    store: str = "sqlite"
    seed: int = 0
    lease: float = 2.0
    workers: int = 4
    producers: int = 2
    patience: float = 120.0
    """How long the workers get to end what is left, once nobody disturbs them."""
    packages: tuple[Path, ...] = (REPO,)
    """The folders from which workers import buquet. Each gets an equal share of the workers."""


# --- those who submit


@define
class Producer:
    """Submits tasks, and notes which were acknowledged."""

    queue: Queue
    chance: random.Random
    acknowledged: list[str] = field(factory=list)
    unclear: list[str] = field(factory=list)
    ordered: list[OrderedSubmit] = field(factory=list)

    def run(self, stop: threading.Event) -> None:
        """Submit until told to stop: single tasks and batches, some with a deadline or a key."""
        while not stop.wait(self.chance.uniform(0, 0.4)):
            self._submit(self.chance.choice([1, 1, 3, 25]))
            if self.chance.random() < 1 / 3:
                self._submit_ordered(self.chance.choice([1, 1, 1, 5]))

    def _submit_ordered(self, count: int) -> None:
        now = self.queue.store.clock.monotonic
        known, began_at = len(self.acknowledged), now()
        # Another priority starts a new batch, so many turns pass from one batch to the next.
        self._submit(count, self.chance.choice(ORDER_KEYS), self.chance.choice([0, 0, 0, 1]))
        self.ordered.append(OrderedSubmit(self.acknowledged[known:], began_at, now()))

    def _submit(self, count: int, order_key: str | None = None, priority: int = 0) -> None:
        inputs = [self._input(number) | {"is_ordered": bool(order_key)} for number in range(count)]
        try:
            tasks = self.queue.submit_many(
                [("work", input) for input in inputs],
                order_key=order_key,
                priority=priority,
                ttl_seconds=self.chance.choice([None, None, None, self.chance.uniform(0, 4)]),
                max_retries=50,
                retry_policy=RetryPolicy(initial_seconds=0.1, factor=1.2, max_seconds=2),
            )
            self.acknowledged += [task.id for task in tasks]
        except SubmitManyError as error:
            self.acknowledged += [task.id for task in error.stored]
            self.unclear += list(error.unclear)
        except SubmitUnclear as error:
            self.unclear += list(error.task_ids)
        except StoreError as error:
            print(f"refused: {error}", file=sys.stderr)

    def _input(self, number: int) -> dict[str, object]:
        return {
            "number": number,
            "seconds": self.chance.choice(SECONDS),
            "ending": self.chance.choice(ENDINGS),
        }


# --- those who work


@define
class Herd:
    """Worker processes, always the same number of them, whatever is done to them."""

    settings: Settings
    environment: dict[str, str]
    log: Path
    chance: random.Random
    acts: Counter[str] = field(factory=Counter)
    exit_codes: Counter[int] = field(factory=Counter)
    """How many have left with each."""
    _processes: list[subprocess.Popen[bytes]] = field(factory=list)
    _packages: dict[subprocess.Popen[bytes], Path] = field(factory=dict)
    _held: dict[subprocess.Popen[bytes], int] = field(factory=dict)
    _stops: Counter[subprocess.Popen[bytes]] = field(factory=Counter)
    _hurried: set[subprocess.Popen[bytes]] = field(factory=set)
    """The workers that were stopped a third time, or held while they stopped."""

    def fill(self) -> None:
        """Start as many as are missing."""
        self.exit_codes.update(
            code for each in self._processes if (code := each.poll()) is not None
        )
        self._processes = [each for each in self._processes if each.returncode is None]
        while len(self._processes) < self.settings.workers:
            in_use = [self._packages[each] for each in self._processes]
            package = min(self.settings.packages, key=in_use.count)
            process = self._start(package)
            self._processes.append(process)
            self._packages[process] = package

    def disturb(self) -> None:
        """Do something to one of them, and let those go that were held long enough."""
        self._let_go()
        self.fill()
        victim = self.chance.choice(self._processes)
        act = self.chance.choice(["kills", "stops", "holds", "holds"])
        if act == "holds":
            self._held[victim] = self.chance.randint(1, 10)
        self.acts[act] += 1
        self._signal(victim, SIGNALS[act])
        if act == "kills":
            victim.wait()

    def calm(self) -> None:
        """Let all go, and have all there."""
        while self._held:
            self._let_go()
        self.fill()

    def end(self) -> None:
        """Tell all to leave."""
        for process in self._processes:
            self._signal(process, signal.SIGTERM)
        self.exit_codes.update(process.wait(60) for process in self._processes)

    def kill(self) -> None:
        """End them, whatever they are at."""
        for process in self._processes:
            process.kill()
            process.wait()

    def count_forced_exits(self) -> int:
        """Count the workers that were left no time to stop, and said so as they exited with 1."""
        failures = sum(process.returncode == FAILED for process in self._hurried)
        return min(failures, self.log.read_text(errors="replace").count(FORCED_EXIT_MESSAGE))

    def _signal(self, process: subprocess.Popen[bytes], number: signal.Signals) -> None:
        self._stops[process] += number == signal.SIGTERM
        is_held_in_stop = number == signal.SIGSTOP and self._stops[process]
        if is_held_in_stop or self._stops[process] >= 3:
            self._hurried.add(process)
        process.send_signal(number)

    def _let_go(self) -> None:
        self._held = {process: rounds - 1 for process, rounds in self._held.items()}
        for process in [each for each, rounds in self._held.items() if rounds <= 0]:
            del self._held[process]
            process.send_signal(signal.SIGCONT)

    def _start(self, package: Path) -> subprocess.Popen[bytes]:
        options = [f"--lease={self.settings.lease:f}", "--grace=1"]
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", "buquet", "worker", "scripts.soak_app:worker", *options],
                cwd=package,  # which comes first on the path
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )


# --- what came of it


@frozen(kw_only=True)
class Report:
    """What was done, and what became of the tasks."""

    tasks: int
    acts: Counter[str]
    statuses: Counter[str]
    reruns: int
    lost: tuple[str, ...]
    """The tasks that had not ended when the wait for them was over."""
    twice: tuple[str, ...]
    exit_codes: Counter[int]
    forced_exits: int
    deadlocks: int | None = None
    """None if the store doesn't count them."""
    ordered: int = 0
    """How many tasks with an order key have started."""
    disorder: tuple[str, ...] = ()

    @property
    def is_good(self) -> bool:
        """Whether nothing was lost, doubled, overtaken or deadlocked, and all workers left well."""
        # One that has only just been started is not ready to take the signal yet.
        in_order = {0, -signal.SIGTERM, -signal.SIGKILL}
        unforced_exit_codes = self.exit_codes - Counter({FAILED: self.forced_exits})
        return not (
            self.lost
            or self.twice
            or self.disorder
            or self.deadlocks
            or unforced_exit_codes.keys() - in_order
        )

    def rows(self) -> Iterator[tuple[str, str]]:
        """Return the rows of a table."""
        yield "tasks", f"{self.tasks:,}"
        for status, number in sorted(self.statuses.items()):
            yield f"  {status}", f"{number:,}"
        for act in SIGNALS:
            yield act, f"{self.acts[act]:,}"
        yield "reruns", f"{self.reruns:,}"
        yield "ended twice", " ".join([str(len(self.twice)), *self.twice[:5]])
        yield "lost", " ".join([str(len(self.lost)), *self.lost[:5]])
        yield "ordered", f"{self.ordered:,}"
        yield "out of order", "; ".join([str(len(self.disorder)), *self.disorder[:5]])
        for code, number in sorted(self.exit_codes.items()):
            yield f"exit code {code}", f"{number:,}"
        yield "forced exits", f"{self.forced_exits:,}"
        if self.deadlocks is not None:
            yield "deadlocks", f"{self.deadlocks:,}"


def soak(settings: Settings, environment: dict[str, str], log: Path) -> Report:
    """Run it all on a store that is empty."""
    with tempfile.NamedTemporaryFile(prefix="buquet-soak-runs-") as run_log:
        environment = environment | {"SOAK_RUN_LOG": run_log.name}
        herd = Herd(settings, environment, log, random.Random(settings.seed))
        herd.fill()
        try:
            with connect(environment["BUQUET_URL"]) as queue:
                producers = disturb(settings, herd, queue)
                acknowledged = [task_id for each in producers for task_id in each.acknowledged]
                unclear = [task_id for each in producers for task_id in each.unclear]
                # Another task may have taken the position that an unclear submit had asked for.
                stored = [each for each in unclear if find(queue, each)]
                wanted = list(dict.fromkeys(acknowledged + stored))
                await_end(queue, wanted, settings.patience)
                found = report(queue, wanted, herd)
                return with_order(found, queue, producers, RunLog.read(Path(run_log.name)))
        finally:
            herd.kill()


def disturb(settings: Settings, herd: Herd, queue: Queue) -> list[Producer]:
    """Have tasks submitted and workers disturbed for so long."""
    producers = [
        Producer(queue, random.Random(settings.seed + 1 + number))
        for number in range(settings.producers)
    ]
    stop = threading.Event()
    threads = [threading.Thread(target=each.run, args=(stop,)) for each in producers]
    timer = threading.Timer(settings.seconds, stop.set)
    for thread in (*threads, timer):
        thread.start()
    while not stop.wait(herd.chance.uniform(0.2, 0.8)):
        herd.disturb()
    herd.calm()  # first, because a producer may be waiting for a suspended worker's lock
    for thread in (*threads, timer):
        thread.join()
    return producers


def await_end(queue: Queue, task_ids: Sequence[str], patience: float) -> None:
    """Wait until all have ended, or no longer; the report says what has not."""
    try:
        queue.wait(task_ids, timeout=patience)
    except (WaitTimeout, TaskNotFound) as error:
        print(error, file=sys.stderr)


def report(queue: Queue, task_ids: Sequence[str], herd: Herd) -> Report:
    """Look at what became of each task, before the workers leave and again after."""
    before = {task_id: find(queue, task_id) for task_id in task_ids}
    herd.end()
    found = {task_id: find(queue, task_id) for task_id in task_ids}
    tasks = [task for task in found.values() if task is not None]
    events = Counter(revision.event for task in tasks for revision in task.history)
    return Report(
        tasks=len(task_ids),
        acts=herd.acts,
        statuses=Counter(str(task.status) for task in tasks),
        reruns=events["recovered"],
        lost=tuple(each for each in found if not has_ended(before[each])),
        twice=tuple(
            each
            for each, task in found.items()
            if has_ended(before[each]) and (count_ends(task) != 1 or before[each] != task)
        ),
        exit_codes=herd.exit_codes,
        forced_exits=herd.count_forced_exits(),
    )


def with_order(found: Report, queue: Queue, producers: Sequence[Producer], log: RunLog) -> Report:
    """Add to a report how the tasks with an order key have run."""
    submits = [submit for each in producers for submit in each.ordered]
    ids = {task_id for submit in submits for task_id in submit.task_ids} | log.first_starts.keys()
    tasks = filter(None, (find(queue, task_id) for task_id in sorted(ids)))
    disorder = tuple(find_disorder(tasks, submits, log))
    return evolve(found, ordered=len(log.first_starts), disorder=disorder)


def find(queue: Queue, task_id: str) -> Task | None:
    """Return a task, if it is there."""
    try:
        return queue.get(task_id)
    except TaskNotFound:
        return None


def has_ended(task: Task | None) -> bool:
    """Tell whether a task is there and has ended."""
    return task is not None and task.status.is_final


def count_ends(task: Task | None) -> int:
    """Count the changes of a task that made it end."""
    return sum(revision.status.is_final for revision in task.history) if task else 0


# --- the store


def soak_postgres(settings: Settings, log: Path, *, is_restricted: bool) -> Report:
    """Run it all on a new server, and count its deadlocks, which retries would otherwise hide."""
    with postgres_server(fsync=True) as server:
        if is_restricted or settings.packages != (REPO,):
            create_table(server, settings.packages[-1])
        url = create_restricted_role(server) if is_restricted else server.url()
        found = soak(settings, dict(os.environ) | {"BUQUET_URL": url}, log)
        return evolve(found, deadlocks=count_deadlocks(server))


def create_table(server: Postgres, package: Path) -> None:
    """Let one version create the table. An older one might not find a newer one's table."""
    program = "import buquet, sys; store = buquet.connect(sys.argv[1]).store; "
    program += "store.put('first', b''); store.delete(['first'])"
    subprocess.run([sys.executable, "-c", program, server.url()], cwd=package, check=True)


def create_restricted_role(server: Postgres) -> str:
    """Create a role that may only read and write the table's rows. Return the role's URL."""
    server.run(
        server.url(),
        """CREATE ROLE soak LOGIN PASSWORD 'soak';
        REVOKE CREATE ON SCHEMA public FROM PUBLIC;
        REVOKE TEMPORARY ON DATABASE postgres FROM PUBLIC;
        DO $$
        DECLARE place text := (SELECT schemaname FROM pg_tables WHERE tablename = 'buquet');
        BEGIN
            EXECUTE format('GRANT USAGE ON SCHEMA %I TO soak', place);
            EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON %I.buquet TO soak', place);
        END $$""",
    )
    return server.url(login="soak:soak")


@contextmanager
def store(name: str, folder: Path) -> Iterator[dict[str, str]]:
    """Give the environment of a program that is to find an empty file or bucket."""
    if name == "sqlite":
        yield dict(os.environ) | {"BUQUET_URL": f"sqlite:///{folder / 'queue.db'}"}
        return
    keys = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
    os.environ.update(keys, AWS_REGION=REGION, AWS_EC2_METADATA_DISABLED="true")
    with run_seaweedfs(folder) as server:
        os.environ.update(server.env)
        yield dict(os.environ) | {"BUQUET_URL": server.url()}


def arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--seconds", type=float, default=60.0, help="for how long to disturb")
    parser.add_argument("--store", choices=("sqlite", "seaweedfs", "postgres"), default="sqlite")
    parser.add_argument("--seed", type=int, default=0, help="for another course of events")
    parser.add_argument("--lease", type=float, default=2.0, help="the lease in seconds")
    parser.add_argument(
        "--log", type=Path, help="where the workers log; else shown only on failure"
    )
    parser.add_argument(
        "--restricted-role", action="store_true", help="use a role that can't alter the table"
    )
    parser.add_argument(
        "--with-last-release", action="store_true", help="run half of the workers on that release"
    )
    given = parser.parse_args()
    if given.restricted_role and given.store != "postgres":
        parser.error("--restricted-role needs --store postgres.")
    return given


def main() -> int:
    """Soak as the command line says; return the exit code."""
    given = arguments()
    if given.store == "seaweedfs" and (reason := missing("weed")):
        print(f"Skipped the soak on seaweedfs. {reason}")
        return 0
    if given.store == "postgres" and not postgres_programs():
        print("Skipped the soak on postgres. Install Debian's package postgresql.")
        return 0
    settings = Settings(
        seconds=given.seconds, store=given.store, seed=given.seed, lease=given.lease
    )
    with tempfile.TemporaryDirectory(prefix="buquet-soak-") as name:
        folder = Path(name)
        log = given.log or folder / "workers.log"
        if given.with_last_release:
            release = unpack(RELEASES[-1], folder / "release")
            (release / "scripts").symlink_to(REPO / "scripts")
            settings = evolve(settings, packages=(REPO, release))
        if settings.store == "postgres":
            found = soak_postgres(settings, log, is_restricted=given.restricted_role)
        else:
            with store(settings.store, folder) as environment:
                found = soak(settings, environment, log)
        if not found.is_good:  # the next run may well pass, and this log is about to be deleted
            print(log.read_text(errors="replace"), file=sys.stderr)
    print(f"{settings.seconds:g} s on {settings.store}, seed {settings.seed}")
    for row in found.rows():
        print(f"{row[0]:12} {row[1]:>8}")
    return 0 if found.is_good else 1


if __name__ == "__main__":
    sys.exit(main())
