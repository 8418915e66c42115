"""Those who take part in a run: the real queue, worker and sweeper, each in a simulated process.

Codes such as G4 refer to the performers guarantees in docs/guarantees.md.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

from attrs import define, evolve, field

from buquet import (
    BuquetError,
    PermanentError,
    Queue,
    RescheduleError,
    RetryableError,
    RetryPolicy,
    ScheduleNotFound,
    StoreUnavailable,
    SubmitManyError,
    SubmitUnclear,
    Sweeper,
    Task,
    TaskNotFound,
    TaskStatus,
    UniqueConflict,
    UnknownDependency,
    Worker,
    WorkerStopping,
)
from buquet.client.submit import insert
from buquet.core.index import INDEXED_STATUSES
from buquet.core.records import ALL_TASK_TYPES
from buquet.errors import HandlerOutdated, InvalidOptions, InvalidTransition, StoreError
from buquet.store import Stored
from buquet.testing import Crash
from tests.simulation import (
    busy,
    declaring,
    deploys,
    forgetting,
    operators,
    resuming,
    sharing,
    stop_rules,
)
from tests.simulation.dependency_rules import DependencyRules
from tests.simulation.engine import START, Process, sleep_until
from tests.simulation.forwarding import Outbox
from tests.simulation.limit_rules import LimitRules
from tests.simulation.network import SimStore
from tests.simulation.pause_rules import PauseRules
from tests.simulation.plan import A_DAY, Act, Actor
from tests.simulation.progress_rules import ProgressRules
from tests.simulation.stop_rules import StopRules
from tests.simulation.witness import Witness, report

QUICK = RetryPolicy(initial_seconds=0.5, factor=2, max_seconds=5, jitter=0.5)
ONCE = {"replay": "replayed", "mark_expired": "expired", "archive": "archived"}
"""The acts that are refused the second time, and what the history calls them."""

HANDLERS_PAUSE_FOR = 6.0
"""The duration of a pause by a handler, in seconds."""

RINGS_WITHIN = 1.0
"""For how many seconds a ring may hold up its writer."""


@define
class Part:
    """One who takes part."""

    plan: Actor
    process: Process
    store: SimStore
    server: Witness
    limits: LimitRules
    dependencies: DependencyRules
    progress: ProgressRules
    pauses: PauseRules
    outbox: Outbox
    queue: Queue = field(init=False)
    has_ended: bool = False
    is_at_work: bool = False
    """Whether it is a worker whose run has begun, and has not ended."""
    _started_claims: set[tuple[str, str]] = field(factory=set)
    _yielded_claims: set[tuple[str, str]] = field(factory=set)
    """The claims whose handlers were ended by `raise_if_stopping`."""

    def __attrs_post_init__(self) -> None:
        chance = random.Random(f"{self.store.seed}/{self.plan.name}")
        self.queue = Queue(
            self.store, chance=chance, by=self.plan.name, doorbell=self.plan.doorbell
        )
        self.queue.on_expired(self.progress.see_hook)
        self.queue.ledger.observers.append(self._check_inputs_for_hooks)
        doorbell = self.queue.ledger.doorbell
        doorbell.ring = partial(self._ring, doorbell.ring)

    def _check_inputs_for_hooks(self, commit) -> None:
        for task, revision in commit.revisions:
            has_ended = forgetting.is_forgotten(task) and revision.event != "archived"
            if has_ended and not vars(task).get("input") and not self.store.has_had_trouble:
                report(f"forget: the hooks for the end of {task.id} get no input")

    def _ring(self, ring: Callable[[], None]) -> None:
        """See that a ring neither fails a write that is stored, nor holds it up for long."""
        engine = self.process.engine
        begun = engine.time
        try:
            ring()
        except StoreError as error:
            report(f"ring: a write of {self.plan.name} is stored, and fails with {error!r}")
        if (held := engine.time - max(begun, self.process.paused_until)) > RINGS_WITHIN:
            report(f"ring: {self.plan.name} has waited {held:.1f} s for the doorbell")

    def live(self) -> None:
        """Do what it is here for."""
        sleep_until(self.plan.begins)
        if self.plan.has_code:
            self.worker()  # which tells the queue of its handlers
        {
            "producer": self._act,
            "operator": self._act,
            "worker": self._work,
            "burst": lambda: self.worker().run(burst=True),
            "sweeper": self._sweep,
        }[self.plan.kind]()
        self.has_ended = True

    # --- producers and operators

    def _act(self) -> None:
        performers = {
            "submit": self._submit,
            "submit_many": self._submit_many,
            "commit": self._commit,
        }
        performers |= dict.fromkeys(sharing.ACTS, partial(sharing.transact, self))
        performers |= dict.fromkeys(busy.ACTS, lambda act, _: busy.perform(self, act))
        chores = {
            "forward": self.forward,
            "prune": self._prune,
            "sweep": self._sweep_fully,
            "list": self._list,
        }
        for number, act in enumerate(self.plan.acts):
            sleep_until(act.at)
            if act.order and act.what != "commit":
                self._submit_ordered(act, number)
            elif act.what in performers:
                performers[act.what](act, number)
            elif act.what.startswith("commit "):
                self.outbox.commit_change(self.queue, act)
            elif act.what in ("save", "enable", "disable", "plan"):
                self._schedule(act)
            elif act.what in ("pause", "resume"):
                self._switch(act)
            elif act.what in chores:
                chores[act.what]()
            elif act.what in operators.ACTS:
                operators.perform(act, self.queue, self.server, self.process.name)
            else:
                self._change(act)

    def _inputs(self, act: Act, number: int) -> list[dict[str, Any]]:
        return [
            {"token": f"{self.plan.name}/{number}/{index}", "script": [list(s) for s in script]}
            | ({"key": act.key} if act.key else {})
            | ({"debounce": True} if act.on_conflict == "debounce" else {})
            | ({"customer": act.customers[index % len(act.customers)]} if act.customers else {})
            | declaring.marks(act)
            for index, script in enumerate(act.scripts)
        ]

    def _options(self, act: Act) -> Any:
        known = list(self.server.acknowledged)
        if not (act.needs and known):
            return _options(act)
        needs = [known[each % len(known)] for each in act.needs]
        return _options(act) | {"depends_on": needs, "on_dependency_failure": act.policy}

    def _group(self, act: Act, inputs: list[dict[str, Any]]) -> list[Any]:
        options = self._options(act)
        # The first labels the batch. Labels are only hints, so they may be wrong for the rest.
        return [
            self.queue.intake.item(act.task_type, each, options | _own_ttl(act, n), number=n)
            for n, each in enumerate(inputs)
        ]

    def _commit(self, act: Act, number: int) -> None:
        inputs = self._inputs(act, number)
        if act.order:
            inputs = self._inputs(evolve(act, key=None), number)
            calls = enumerate(_ordered_calls(act, inputs))
            group = [self.queue.intake.item(*call, number=n) for n, call in calls]
        else:
            group = self._group(act, inputs)
        self._note_forwarded(self.outbox.commit(self.queue, group, act))

    def forward(self) -> None:
        """Carry out the rows that are still in the outbox."""
        for tasks in self.outbox.forward(self.queue):
            self.server.counts["forwarded"] += len(tasks)
            self._note_forwarded(tasks)

    def _note_forwarded(self, tasks: list[Task]) -> None:
        self.outbox.rules.see_result(tasks)
        for task in tasks:
            with suppress(StoreError):  # a task that was stored earlier reads its large input
                self._note_tasks([task])

    def _submit(self, act: Act, number: int) -> None:
        inputs = self._inputs(act, number)
        if act.key:
            inputs = inputs[:1]
        group = self._group(act, inputs)
        try:
            with (
                self.queue.hooks.running_pending_on_exit(),
                self._keys_of_ended_tasks_are_free(act) as answers,
            ):
                tasks = insert.store(self.queue.ledger, group)
                answers.extend(tasks)
        except SubmitUnclear as error:
            found = self.store.last_look
            is_new = not act.key  # under a key, the same task may have had another input before
            # The mark in a dependency names the batch too, before the batch is stored.
            is_own = error.task_ids[0] in self.store.last_look_at
            is_seen = isinstance(found, Stored) and error.task_ids[0].encode() in found.body
            if is_new and is_own and is_seen:
                report("G1: a submit was stored and seen, and called unclear")
        except StoreError, UniqueConflict, UnknownDependency:
            self._note_refusal({each["token"] for each in inputs})
        else:
            if act.on_conflict == "debounce" and tasks[0].input != inputs[0]:
                report(f"unique: the debounced input for {tasks[0].id} was dropped")
            self._note_tasks(tasks)

    def _submit_many(self, act: Act, number: int) -> None:
        inputs = self._inputs(act, number)
        pairs = [(act.task_type, each) for each in inputs]
        try:
            with self._keys_of_ended_tasks_are_free(act) as answers:
                tasks = self.queue.submit_many(pairs, batch_size=2, **self._options(act))
                answers.extend(tasks)
        except StoreUnavailable, UnknownDependency:  # before the first task was sent
            self._note_refusal({each["token"] for each in inputs})
        except SubmitManyError as error:
            self._note_tasks(error.stored)
            stored = {task.input["token"] for task in error.stored if task.input}
            if not error.unclear:
                self._note_refusal({each["token"] for each in inputs} - stored)
        else:
            if not act.key and [task.input for task in tasks] != inputs:
                report("G8: tasks came back in another order than they were given")
            self._note_tasks(tasks)

    def _submit_ordered(self, act: Act, number: int) -> None:
        calls = _ordered_calls(act, self._inputs(evolve(act, key=None), number))
        tokens = {input["token"] for _, input, _ in calls}
        try:
            if act.what == "submit":
                task_type, input, options = calls[0]
                tasks = [self.queue.submit(task_type, input, **options)]
            else:
                tasks = self.queue.submit_many(calls, batch_size=3)
        except SubmitUnclear:
            pass
        except SubmitManyError as error:
            self._note_tasks(error.stored)
            if not error.unclear:
                self._note_refusal(tokens - {task.input["token"] for task in error.stored})
        except StoreError, UniqueConflict:
            self._note_refusal(tokens)
        else:
            for task, (_, input, _) in zip(tasks, calls, strict=False):
                name = "once" if "once" in input else "token"
                if task.input.get(name) != input[name]:
                    report(f"G8: the submit of {input['token']} has returned another task")
            self._note_tasks(tasks)

    @contextmanager
    def _keys_of_ended_tasks_are_free(self, act: Act) -> Iterator[list[Task]]:
        """Surround a submit, which adds the tasks that it returns. No plan reserves a key."""
        ended = {
            task.id: task
            for task in self.server.tasks()
            if task.status.is_final or (task.cancel_requested and task.task_type == act.task_type)
        }
        answers: list[Task] = []

        def check(task_id: str) -> None:
            if task_id in ended and self.server.task(task_id) == ended[task_id]:
                report(f"unique: {task_id} had ended or was cancelled, and still held its key")

        try:
            yield answers
        except (UniqueConflict, SubmitManyError) as error:
            conflict = error if isinstance(error, UniqueConflict) else error.__cause__
            if isinstance(conflict, UniqueConflict):
                check(conflict.task_id)
            raise
        for task in answers:
            check(task.id)

    def _note_tasks(self, tasks: Iterable[Task]) -> None:
        for task in tasks:
            stored = self.server.task(task.id)
            input = stored.input if forgetting.is_forgotten(task) else task.input
            if stored.version == task.version and stored.input != input:
                report(f"G8: the input of {task.id} is not as it was given")
            self.server.acknowledged[task.id] = input["token"]

    def _note_refusal(self, tokens: set[str]) -> None:
        self.server.refused |= tokens
        if tokens & {task.input["token"] for task in self.server.tasks()}:
            report("G1: a submit was stored, and said that it is not")

    def _change(self, act: Act) -> None:
        known = list(self.server.acknowledged)
        if not known:
            return
        first = act.which % len(known)
        task_id = known[first]
        before = self.server.task(task_id).version
        changes: dict[str, Callable[[], object]] = {
            "replay": lambda: self.queue.replay(task_id, ttl_seconds=act.ttl),
            "revive": lambda: self._revive(task_id),
            "cancel_many": lambda: self.queue.cancel_many(known[first : first + 6]),
            "resubmit": lambda: self._resubmit(task_id),
        }
        try:
            changes.get(act.what, lambda: getattr(self.queue, act.what)(task_id))()
        except InvalidTransition:
            done = [each for each in self.server.task(task_id).history if each.version > before]
            own = [each.event for each in done if each.by == self.plan.name]
            if ONCE.get(act.what) in own:
                report(f"G4: {act.what} of {task_id} took effect, and was called refused")
        except UnknownDependency as error:
            if error.task_id not in self.server.deleted:
                report(f"G2: {error.task_id} was stored, and is not found")
        except TaskNotFound:
            if task_id not in self.server.deleted:
                report(f"G2: {task_id} was stored, and is not found")
        except StoreUnavailable, SubmitUnclear:
            pass

    def _resubmit(self, task_id: str) -> None:
        # The witness must not take a copy for a task that was stored twice.
        is_ordered = "order" in self.server.task(task_id).input
        options = {"headers": {"copy_of": task_id}} if is_ordered else {}
        self._note_tasks([self.queue.resubmit(task_id, **options)])

    def _revive(self, task_id: str) -> None:
        done = self.queue.replay_many([task_id], dependents=True)
        self.dependencies.see_revived(done.changed, done.errors)

    def _schedule(self, act: Act) -> None:
        name = f"schedule-{act.which}"
        schedules = self.queue.schedules
        with suppress(StoreUnavailable, ScheduleNotFound):
            if act.what == "save":
                schedules.save(
                    name,
                    "job",
                    {"token": name, "script": [["ok", 0.1]]},
                    every=timedelta(seconds=act.delay or 10),
                    catch_up="all",
                    ends_at=START + timedelta(seconds=act.ends),
                    max_retries=act.retries,
                )
            elif act.what == "plan":
                schedules.plan()
            else:
                getattr(schedules, act.what)(name)

    def _switch(self, act: Act) -> None:
        task_type = act.task_type if act.which else None
        if act.what == "pause":
            self._pause(task_type, act.duration)
            return
        self.pauses.note_resume(self.plan.name)
        # While everything is paused, a single type can't be resumed.
        with suppress(StoreUnavailable, InvalidOptions):
            self.queue.resume(task_type)

    def _pause(self, task_type: str | None, duration: float | None) -> None:
        name = task_type or ALL_TASK_TYPES
        with suppress(StoreUnavailable), self.pauses.pausing(self.store, name, duration):
            self.queue.pause(task_type, duration=duration)

    def _prune(self) -> None:
        with suppress(StoreUnavailable):
            self.queue.prune(older_than=timedelta(seconds=A_DAY))

    def _list(self) -> None:
        with suppress(StoreUnavailable):
            for status in INDEXED_STATUSES:
                list(self.queue.list(status))

    def _sweep_fully(self) -> None:
        with suppress(StoreUnavailable):
            Sweeper(self.queue, threads=8).sweep_once(full=True)

    # --- workers and sweepers

    def _sweep(self) -> None:
        stop = self.store.clock.event()
        interval = timedelta(seconds=self.plan.poll)
        if self.plan.is_command:
            # Imported here, since `make compare` also loads this module with earlier releases.
            from buquet.sweeper.sweeper import sweeper_for_command

            sweeper = sweeper_for_command(self.queue, stop, interval)
        else:
            sweeper = Sweeper(self.queue, threads=1)
        sweeper.run(stop, interval=interval)

    def _work(self) -> None:
        worker, rules = self.worker(), StopRules(self.plan, self.process)
        if self.plan.stops is not None:
            rules.watch(self.queue, worker)
            self.queue.ledger.observers.append(self._check_attempts)
            engine = self.process.engine
            engine.start(self.process, "stop", lambda: self._stop(worker))
        if self.plan.reads_pauses is not None:
            self.process.engine.start(self.process, "view", self._read_pauses)
        self.is_at_work = True
        try:
            worker.run()
            self.is_at_work = False
            self._see_what_it_left()
            rules.check(has_had_trouble=self.store.has_had_trouble)
        except BuquetError as error:
            if self.store.lists:
                report(f"G2: {self.plan.name} was at work, and ended with {error!r}")
            self.process.die()  # it could not begin: its supervisor may start another

    def _see_what_it_left(self) -> None:
        """See that a worker that was told to stop, and had no trouble, has no claims left."""
        if self.store.has_had_trouble:
            return
        for task in self.server.tasks():
            if task.status is TaskStatus.RUNNING and task.worker_id == self.plan.name:
                report(f"G3: {task.id} is still claimed by {self.plan.name}, which has stopped")

    def _read_pauses(self) -> None:
        sleep_until(self.plan.reads_pauses)
        with suppress(StoreUnavailable):
            self.queue.paused()

    def _stop(self, worker: Worker) -> None:
        assert self.plan.stops is not None
        sleep_until(self.plan.stops)
        worker.stop()

    def worker(self) -> Worker:
        """Make the worker of the plan."""
        worker = Worker(
            self.queue,
            *([deploys.registry_of(self.plan)] if self.plan.code else []),
            threads=self.plan.threads,
            lease=timedelta(seconds=self.plan.lease),
            grace=timedelta(seconds=self.plan.grace),
            poll_max=timedelta(seconds=self.plan.poll),
            sweep_interval=timedelta(seconds=self.plan.sweep_interval)
            if self.plan.sweeps
            else None,
            prune_after=timedelta(seconds=A_DAY) if self.plan.prunes else None,
            check=False,
        )
        worker.settings = evolve(worker.settings, id=self.plan.name)
        for task_type in self.plan.types:
            limit = self.limits.limit_of(task_type)
            own = {"concurrency": self.plan.concurrency, "rate": self.plan.rate}
            options = own if task_type == "render" else {"limit": limit}
            options["fair"] = bool(self.progress.plan.tenants)
            if self.plan.declares:
                options |= declaring.OPTIONS | {"retry_policy": QUICK}
            worker.task(task_type, timeout_seconds=A_DAY, **options)(self.handle)
        return worker

    def handle(self, input: Any, context: Any) -> Any:
        """Run a task: do what the script says for this attempt."""
        task = context.task
        now = self.server.now()
        if task.expires_at is not None and now >= task.expires_at:
            report(f"G5: {task.id} was started {now - task.expires_at} after its deadline")
        if not self.store.has_had_trouble:
            self.pauses.check_start(self.plan.name, task, self.progress.control_delay())
        if input != self.server.claimed_inputs[task.id, task.lease_id]:
            report(f"G8: the input of {task.id} came otherwise")
        if (task.id, task.lease_id) in self._started_claims:
            report(f"G3: {task.id} was started twice on one claim")
        self._started_claims.add((task.id, task.lease_id))
        script = input["script"]
        ending, seconds = script[min(task.version // 3, len(script) - 1)]
        if ending == busy.FLAPS:
            ending = ending if self.process.engine.time < busy.FLAPS_UNTIL else "ok"
        elif task.version >= 3 * len(script):
            ending = "ok"
        with self.limits.running(task), self.progress.running(self.plan):
            if self.plan.resumes:
                self._work_in_steps(context, seconds)
            elif seconds:
                sleep_until(self.process.engine.time + seconds)
        self._check_cancel(context)
        self._end(ending, context)
        return {"attempt": task.attempt, "token": input["token"]}

    def _work_in_steps(self, context: Any, seconds: float) -> None:
        try:
            resuming.work_in_steps(self.server, context, seconds)
        except WorkerStopping:
            self._yielded_claims.add((context.task.id, context.task.lease_id))
            raise

    def _check_attempts(self, commit) -> None:
        stop_rules.check_attempts(commit, self._started_claims, self._yielded_claims, self.server)

    def _check_cancel(self, context: Any) -> None:
        """See that a handler soon hears of a cancel, or with a heartbeat if its note goes wrong."""
        task = self.server.task(context.task.id)
        is_own = task.lease_id == context.task.lease_id and not self.store.has_had_trouble
        if not (is_own and task.cancel_requested):
            return
        self.server.counts["cancels of running tasks"] += 1
        age = (self.server.now() - task.updated_at).total_seconds()
        heartbeat = self.plan.lease / 3 if self.server.calm_since > START else 0
        if (
            age > self.progress.control_delay() + heartbeat
            and not context.is_cancellation_requested()
        ):
            report(f"cancel: the handler of {task.id} has not heard of it after {age:.1f} s")

    def _end(self, ending: str, context: Any) -> None:
        if ending.startswith("pause and "):  # as when its service is down
            self._pause(context.task.task_type, HANDLERS_PAUSE_FOR)
            ending = ending.removeprefix("pause and ")
        if ending == "die":
            self.process.die()
            raise Crash
        if ending == "give in":
            context.raise_if_cancelled()
        ends: dict[str, Callable[[], Exception]] = {
            "retry": lambda: ValueError("again"),
            busy.FLAPS: lambda: RetryableError("again", delay=0),
            "fail": lambda: PermanentError("no"),
            "reschedule": lambda: RescheduleError(2),
            "defer": lambda: HandlerOutdated("It is for newer code."),
            "far": lambda: RescheduleError(7000),
            "extend": lambda: RescheduleError(2, extend_expiration_seconds=10),
        }
        if ending in ends:
            raise ends[ending]()


def _own_ttl(act: Act, number: int) -> dict[str, float]:
    return {} if act.ttl is None else {"ttl_seconds": act.ttl + number * act.ttl_step}


def _ordered_calls(act: Act, inputs: list[dict[str, Any]]) -> list[tuple[str, Any, Any]]:
    """Return the calls of an ordered submit. Each input tells the witness what was asked for."""
    calls = []
    last_tokens: dict[str, str] = {}
    for number, given in enumerate(inputs):
        order_key = act.order[number % len(act.order)]
        input = given | {"order": order_key, "after": last_tokens.get(order_key)}
        options = _options(evolve(act, key=None)) | _own_ttl(act, number) | {"order_key": order_key}
        task_type = "mail" if act.mixes and number % 4 == 1 else act.task_type
        if act.mixes and number % 4 == 2:
            options["priority"] = act.priority + 1
        if act.key and number == 0:
            input["once"] = f"{order_key}/{act.key}"
            options |= {"idempotency_key": input["once"], "idempotency_scope": "all"}
            options["on_conflict"] = "return"
        else:
            last_tokens[order_key] = input["token"]
        calls.append((task_type, input, options))
    return calls


def _options(act: Act) -> Any:
    options: dict[str, Any] = {"max_retries": act.retries, "retry_policy": QUICK}
    if act.by_name:
        options = {}
    if act.forget:
        options["forget_input"] = act.forget
    if act.priority:
        options["priority"] = act.priority
    if act.ttl is not None:
        options["ttl_seconds"] = act.ttl
    if act.delay is not None:
        options["delay"] = timedelta(seconds=act.delay)
    if act.key is not None:
        options |= {"unique": act.key, "idempotency_scope": "all", "on_conflict": act.on_conflict}
    if act.is_idempotent:
        options["idempotency_key"] = options.pop("unique")
    return options
