"""Runs a program in an app, and compares each result and the final queue with the model's.

A step is skipped where the rule leaves its effect open. For example, an immediate call with a key
may overtake the rows in the outbox.
"""

import traceback
from contextlib import closing, contextmanager, suppress

from attrs import evolve
from django.core.management import CommandError

from buquet import (
    BuquetError,
    CannotCancel,
    InvalidOptions,
    ScheduleNotFound,
    StoreError,
    Sweeper,
    Task,
    TaskNotFound,
    UniqueConflict,
    connect,
)
from buquet.testing.faults import Crash
from tests.contrib.transactions import model
from tests.contrib.transactions.apps import Rollback
from tests.contrib.transactions.programs import (
    Block,
    Cancel,
    Get,
    Outage,
    Relay,
    ScheduleCall,
    Submit,
    draw,
    shorten,
)

SUCCESS = type(None)
"""Among the errors that a call may raise, this stands for none."""


class Mismatch(Exception):
    """The app differs from the model. The arguments are the kind of difference, and details."""


def failure_of(app, stores, seed, without=(), *, shortens=True):
    """Run a seed's program. If it fails, return the kind of failure and a report."""

    def run(steps):
        return Run(app, next(stores), uses_call_ids="ids" not in without).failure(steps)

    steps = draw(seed, without)
    if (failure := run(steps)) is None:
        return None

    def still_fails(shorter):
        nonlocal failure
        found = run(shorter)
        if found and found[0] == failure[0]:
            failure = found
        return failure is found

    if shortens:
        shorten(steps, still_fails)
    return failure[0], f"Seed {seed}: {failure[0]}\n{failure[1]}"


def require(condition, kind, details=""):
    if not condition:
        raise Mismatch(kind, details)


def require_equal(found, wanted, kind):
    require(found == wanted, kind, f"  app: {found}\nmodel: {wanted}")


class Run:
    def __init__(self, app, store, *, uses_call_ids):
        self.app = app
        self.store = store
        self.uses_call_ids = uses_call_ids
        self.model = model.Model()
        self.lines = []
        self.depth = 0
        self.submits = {}
        """The step of each name."""
        self.tasks = {}
        """The returned tasks whose ids nobody has read yet, by name."""
        self.ids = {}
        self.stored = 0
        """How many of the model's calls have certainly left the outbox."""
        self.stuck = set()
        """The calls whose dependency was rolled back, so that their rows stay."""

    @property
    def is_down(self):
        return self.app.process.is_down

    @property
    def unstored(self):
        """The calls that the store may not have seen."""
        return [*self.model.done[self.stored :], *self.model.waiting]

    @property
    def is_outbox_empty(self):
        return self.stored == len(self.model.done)

    def failure(self, steps):
        self.app.start(self.store)
        self.app.delete_rows()
        try:
            with closing(connect(**self.store)) as self.observer:
                for step in (*steps, Outage(is_down=False), Relay()):
                    self.run_request(step)
                self.check_end()
        except Mismatch as mismatch:
            kind, details = mismatch.args
        except Exception as error:  # noqa: BLE001 -- reported with its program
            kind, details = f"unexpected {type(error).__name__}", traceback.format_exc()
        else:
            return None
        return kind, "\n".join([*self.lines, "", details])

    def say(self, line):
        self.lines.append(f"{'    ' * (self.depth + 1)}{line}")

    def run_request(self, step):
        was_empty = self.is_outbox_empty
        process = self.app.process
        try:
            with self.app.request():
                self.run(step)
        except Crash:
            require(process.is_dead, "a crash without a kill")
        process.expect(None)
        process.wait_for_requests()
        if fault := getattr(step, "fault", None):
            process.is_down |= fault.kind == "outage"
        if process.is_dead:
            self.say("the process is killed, and another starts")
            self.tasks.clear()
            self.app.start(self.store)
            self.app.process.is_down = process.is_down
        elif not self.is_down and (was_empty or isinstance(step, Relay)):
            self.stored = len(self.model.done)
            if isinstance(step, Block | Relay):
                self.check_contents("after a relay" if isinstance(step, Relay) else "at a commit")
            if isinstance(step, Block):
                self.check_returned_tasks()
        with self.app.request():
            for name in list(self.tasks):
                if self.submits[name] in self.model.done:
                    self.read_id(name)
        self.tasks.clear()

    def run(self, step):
        match step:
            case Block():
                self.run_block(step)
            case Outage() if step.is_down != self.is_down:
                self.say(step)
                self.app.process.is_down = step.is_down
            case Relay():
                self.relay(step)
            case Submit():
                self.submit(step)
            case Cancel():
                self.cancel(step)
            case Get():
                self.get(step)
            case ScheduleCall():
                self.call_schedules(step)

    def relay(self, step):
        self.say(step)
        self.app.process.expect(step.fault)
        try:
            self.app.relay()
        except StoreError, CommandError:
            if not (self.is_down or self.app.process.is_dead):
                raise

    def run_block(self, block):
        def note_commit():
            self.model.done += self.model.waiting
            self.model.waiting = []
            self.app.process.expect(block.fault)

        earlier = len(self.model.waiting)
        self.say("savepoint:" if self.depth else "transaction:")
        context = self.app.savepoint() if self.depth else self.app.transaction(note_commit)
        with suppress(Rollback), context, self.indented():
            for step in block.steps:
                self.run(step)
            if not block.commits:
                self.say("rollback")
                del self.model.waiting[earlier:]
                raise Rollback
            self.say("release" if self.depth > 1 else f"commit({block.fault or ''})")

    @contextmanager
    def indented(self):
        self.depth += 1
        try:
            yield
        finally:
            self.depth -= 1

    # --- one call

    def read_id(self, name):
        """Return whether the program has the id of a call, or can read it from the task."""
        if name in self.tasks and name not in self.ids:
            step = self.submits[name]
            is_rolled_back = step not in (*self.model.done, *self.model.waiting)
            is_undecided = step in self.unstored and not self.uses_call_ids
            if step.has_any_key and (is_rolled_back or is_undecided):
                return False
            try:
                self.ids[name] = self.tasks[name].id
            except InvalidOptions as error:
                raise Mismatch("a call has no id", f"{name}.id: {error}") from None
        return name in self.ids and self.submits[name].name not in self.stuck

    def expected(self, step, *, waits):
        """Return the model's result of a call, or its error."""
        return self.model.after(*self.model.waiting * waits, step).results[-1]

    def attempt(self, step, action, errors, *, waits):
        """Make a call that must end with one of some errors. Return its result, or None."""
        self.say(step)
        result = error = None
        try:
            result = action()
        except BuquetError as raised:
            error = raised
            self.lines[-1] += f"  # raises {type(error).__name__}"
        wanted = " or ".join(sorted("no error" if it is SUCCESS else it.__name__ for it in errors))
        method = "schedules" if isinstance(step, ScheduleCall) else step.method
        kind = f"{method} ends with {type(error).__name__ if error else 'no error'}"
        require(
            isinstance(error, tuple(errors)), f"{kind}, not {wanted}", repr(error) if error else ""
        )
        if error is None and step.method != "get":
            (self.model.waiting if waits else self.model.done).append(step)
        return result

    def call(self, step, errors, *, waits):
        return self.attempt(
            step, lambda: model.call(self.app.queue, step, self.ids.get), errors, waits=waits
        )

    def submit(self, step):
        waits = bool(self.depth) and step.method != "queue.submit"
        if not waits and (self.is_down or (step.has_any_key and not self.is_outbox_empty)):
            return
        if not all(map(self.read_id, step.depends_on)):
            return
        expected = self.expected(step, waits=waits)
        errors = _errors_like(expected)
        if waits and isinstance(expected, TaskNotFound):
            errors = {SUCCESS}
            self.stuck.add(step.name)
        if waits and step.key:
            errors |= self.other_ends_of_keyed_call(step)
        if not waits and self.duplicates_cancelled_task(step):
            errors |= {InvalidOptions}
        results = self.attempt(step, lambda: self.submit_in_app(step), errors, waits=waits)
        if self.lines[-1].endswith("InvalidOptions"):  # it may have replaced the task's input
            self.model.done.append(step)
        if results is not None:
            self.keep_results(step, results, waits=waits)

    def duplicates_cancelled_task(self, step):
        """Return whether an immediate submit may join a task that the commit will cancel."""
        cancels = [each for each in self.model.waiting if isinstance(each, Cancel)]
        keys = {self.submits[name].key for cancel in cancels for name in cancel.names}
        return bool(step.key) and step.key in keys

    def keep_results(self, step, results, *, waits):
        for name, result in zip(step.names, results, strict=True):
            self.submits[name] = step
            if isinstance(result, Task):
                self.tasks[name] = result
                if step.reads_id or not waits:
                    self.read_id(name)
                if waits and step.key:
                    with suppress(InvalidOptions):
                        require(result.is_duplicate is None, "is_duplicate is known too early")
            elif self.uses_call_ids or not step.has_any_key:
                require(result, "a call has no id", f"submit_on_commit returned {result!r}")
                self.ids[name] = result

    def other_ends_of_keyed_call(self, step):
        """Without the store, or behind a call that it will refuse, a conflict is a guess."""
        rivals = [it for it in self.unstored if isinstance(it, Submit) and it.key == step.key]
        refused = self.model.after(*self.model.waiting, step).refused
        if not (self.is_down or any(each.name in refused for each in rivals)):
            return set()
        differs = any(each.values != step.values for each in rivals)
        may_raise = (
            step.options.get("on_conflict", "raise") == "raise" or "order_key" in step.options
        )
        return {SUCCESS, UniqueConflict} if differs and may_raise else {SUCCESS}

    def submit_in_app(self, step):
        options = model.options_of(step, self.ids.get)
        job = self.app.job.using(**options)
        [value, *_] = step.values
        match step.method:
            case "submit_many":
                return job.submit_many([{"value": each} for each in step.values])
            case "submit_on_commit":
                return [self.app.submit_on_commit(job.prepare(value))]
            case "queue.submit":
                return [self.app.queue.submit(model.TASK_TYPE, {"value": value}, **options)]
        return [job.submit(value)]

    def cancel(self, step):
        waits = bool(self.depth) and not step.at_once
        if not all(map(self.read_id, step.names)) or (self.is_down and not waits):
            return
        targets = [self.submits[name] for name in step.names]
        are_own = [each in self.model.waiting for each in targets]
        if step.at_once and (any(are_own) or not self.is_outbox_empty):
            return
        before = self.model.after(*self.model.waiting * waits)
        tasks = list(map(before.task, step.names))
        is_pending = tasks[0] and model.eventual_status(tasks[0], before.queue) == "pending"
        errors = _errors_like(self.expected(step, waits=waits))
        if step.method == "cancel" and tasks[0] and model.is_refused(tasks[0]):
            errors = {CannotCancel, SUCCESS} if targets[0] in self.unstored else {CannotCancel}
        if self.is_down and not all(are_own):
            may_be_in_outbox = all(each in self.unstored for each in targets)
            errors = {StoreError, *(errors if may_be_in_outbox else ())}
        if (result := self.call(step, errors, waits=waits)) is None:
            return
        if step.method == "cancel_many":
            missing = {
                self.ids[name] for name, task in zip(step.names, tasks, strict=True) if not task
            }
            require_equal(set(result.not_found), missing, "cancel_many misses other ids")
            require_equal(dict(result.errors), {}, "cancel_many has errors")
            return
        found = (
            "requested" if result.status == "pending" and result.cancel_requested else result.status
        )
        if not is_pending or (waits and targets[0].key and self.unstored[:-1]):
            wanted = {"cancelled", "requested"}  # only the store can tell which task it is
        else:
            cannot_start = not waits or are_own[0] or model.is_delayed(tasks[0])
            wanted = {"cancelled" if cannot_start else "requested"}
        require(found in wanted, "cancel returns another status", f"{found}, not {wanted}")

    def get(self, step):
        if not self.read_id(step.name):
            return
        target = self.submits[step.name]
        errors = _errors_like(expected := self.expected(step, waits=True))
        if self.is_down and target not in self.model.waiting:
            errors = {StoreError, *(errors if target in self.unstored else ())}
        if (task := self.call(step, errors, waits=True)) is None:
            return
        plain = self.model.after(*self.model.waiting, step).queue
        if not self.unstored:
            wanted = model.describe(expected, plain)
            require_equal(model.describe(task, self.observer), wanted, "get returns another task")
            return
        if model.eventual_status(expected, plain) == "pending":
            require_equal(task.status, "pending", "get returns another status")
        if not target.key:
            require_equal(task.input, expected.input, "get returns another task")

    def call_schedules(self, step):
        waits = bool(self.depth)
        is_known = not any(
            isinstance(each, ScheduleCall) and each.name == step.name
            for each in self.model.done[self.stored :]
        )
        if not waits and (self.is_down or not is_known):
            return
        errors = _errors_like(expected := self.expected(step, waits=waits))
        needs_schedule = step.method != "save" and not (step.method == "delete" and step.missing_ok)
        if needs_schedule and not is_known:
            errors = {SUCCESS, ScheduleNotFound}
        if needs_schedule and self.is_down:
            is_own = any(getattr(each, "name", "") == step.name for each in self.model.waiting)
            may_succeed = {SUCCESS} if step.method == "delete" else set()
            errors = {StoreError, *may_succeed, *(errors if is_own else ())}
        found = self.call(step, errors, waits=waits)
        if found and is_known:
            if self.is_down and step.method == "save":  # only the store knows if it was disabled
                found = evolve(found, is_enabled=expected.is_enabled)
            wanted = model.describe_schedule(expected)
            require_equal(model.describe_schedule(found), wanted, "a schedule differs")

    # --- the whole queue

    def check_contents(self, when, *, is_swept=False):
        found = model.contents(self.observer, is_swept=is_swept)
        wanted = model.contents(self.model.after().queue, is_swept=is_swept)
        require_equal(found, wanted, f"the queue differs {when}")

    def check_returned_tasks(self):
        plain = self.model.after()
        for name, task in self.tasks.items():
            if name in plain.submitted and name not in plain.refused:
                found = task.is_duplicate, self.observer.get(task.id).id
                wanted = plain.submitted[name].is_duplicate, task.id
                require_equal(found, wanted, "a returned task is not updated")

    def check_end(self):
        self.say("sweep")
        plain = self.model.after()
        for queue in (self.observer, plain.queue):
            Sweeper(queue, threads=1).sweep_once(full=True)
        self.check_contents("after a sweep", is_swept=True)
        found, wanted = {}, {}
        for name, task_id in self.ids.items():
            wanted[name] = (task := plain.task(name)) and model.describe(task, plain.queue)
            found[name] = None
            with suppress(TaskNotFound):  # this queue knows no outbox
                found[name] = model.describe(self.observer.get(task_id), self.observer)
        require_equal(found, wanted, "an id leads to another task")
        failed = {task.id for task in self.observer.list("failed")}
        known = {self.observer.get(self.ids[name]).id for name in plain.refused & self.ids.keys()}
        require(known <= failed and len(failed) <= len(plain.refused), "other tasks are failed")
        stuck = [step for step in self.model.done if getattr(step, "name", "") in self.stuck]
        require_equal(self.app.count_rows(), len(stuck), "other rows are left in the outbox")


def _errors_like(expected):
    return {type(expected) if isinstance(expected, BuquetError) else SUCCESS}
