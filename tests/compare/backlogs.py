"""Incidents that strike while a worker has claimed many quick tasks ahead."""

from functools import partial
from itertools import cycle

from buquet import PermanentError
from tests.compare.outcomes import NEVER

QUICK_SECONDS = 0.003
SECONDS_BETWEEN_SUBMITS = 0.001

KILL_COUNT = 6
"""What one kill costs depends on where in a group it falls, so a figure adds up several kills."""

SECONDS_BETWEEN_KILLS = 8
TASKS_PER_KILL = 160
SUCCESS_HOOK_SECONDS = 0.2

TASKS_IN_DEPLOY = 600

TASKS_IN_TIGHT_BACKLOG = 1600
TIGHT_TTL_SECONDS = 2
"""A worker must start 800 tasks per second. On `postgres-far`, one that claims a hundred tasks at a
time starts about 1,800."""

FAILING_TASKS = 4
SLOW_SECONDS = 20


class QuickBacklog:
    """Single tasks of the type `quick`, and the incident that meets them.

    A kill or a deploy comes after a number of tasks, because at a fixed time a faster version might
    already have finished the backlog.

    Args:
        kill: Kills and replaces the worker with a given number.
        deploy: Stops the worker with a given number, and replaces it once it has exited.
    """

    def __init__(self, fleet, plan, outcomes, *, kill, deploy):
        self._fleet = fleet
        self._plan = plan
        self._outcomes = outcomes
        self._kill = kill
        self._deploy = deploy
        self._incident = None
        self._task_ids = []
        self._failed_at = {}
        self._steps_until_strike = 0

    def register(self, worker, number):
        """Give a new worker the handler for quick tasks, and the hooks of all tasks."""
        worker.task("quick")(lambda call, context: self._handle(number, context, **call))
        worker.on_success(lambda task: self._on_success(number, task))
        worker.on_failed(self._outcomes.note_hook)

    def begin(self, incident):
        self._incident = incident
        match incident:
            case "kills during a backlog":
                # A dead worker's tasks either expire or run again, so each needs its own kills.
                self._submit_before_each_kill([{}, {"ttl": self._plan.ttl}])
            case "kills during hooks":
                self._submit_before_each_kill([{}])
            case "deploy during a backlog":
                self._submit_until_strike(TASKS_IN_DEPLOY)
            case "tasks turn slow":
                self._submit_slow_between_quick()
            case "tight backlog":
                self._submit_tight_backlog()

    def figures(self):
        """Return the figures that only this incident has."""
        match self._incident:
            case "kills during a backlog" | "tight backlog":
                return {"missed deadlines": self._outcomes.count_missed(self._task_ids)}
            case "deploy during a backlog":
                return {"overtaking": self._outcomes.most_overtaken(self._task_ids)}
            case "tasks turn slow":
                delays = [self._outcomes.hook_delay(*each) for each in self._failed_at.items()]
                return {
                    "overtaking": self._outcomes.most_overtaken(self._task_ids),
                    "failure hook delay": max(delays, default=NEVER),
                }
        return {}

    def has_raised(self, task):
        """Return whether a task's handler has failed on purpose."""
        return task.id in self._failed_at

    def _submit_before_each_kill(self, alternating_options):
        for number, options in zip(range(KILL_COUNT), cycle(alternating_options)):
            submit = partial(self._submit_until_strike, TASKS_PER_KILL, **options)
            self._after(number * SECONDS_BETWEEN_KILLS, submit)

    def _submit_until_strike(self, count, **options):
        # This varies with the network seed, so that repeated runs strike elsewhere in a group.
        self._steps_until_strike = self._fleet.chance.randrange(20, 80)
        self._submit([{"seconds": QUICK_SECONDS}] * count, **options)

    def _submit_slow_between_quick(self):
        """Submit quick tasks, a few that fail, a slow task per thread, and more quick tasks."""
        quick = {"seconds": QUICK_SECONDS}
        calls = [quick] * self._fleet.chance.randrange(30, 60)
        calls += [quick | {"fails": True}] * FAILING_TASKS
        calls += [{"seconds": SLOW_SECONDS}] * sum(self._plan.threads)
        calls += [quick] * 300
        self._submit(calls)

    def _submit_tight_backlog(self):
        for _ in range(TASKS_IN_TIGHT_BACKLOG):
            self._submit_one({"seconds": 0}, {"ttl": TIGHT_TTL_SECONDS})

    def _submit(self, calls, **options):
        """Submit tasks in turn, so that each has its own due time and a place in the order."""
        # Otherwise the workers would keep up with the submits, and there would be no backlog.
        for process in self._fleet.processes:
            process.pause(len(calls) * SECONDS_BETWEEN_SUBMITS)
        for number, call in enumerate(calls):
            self._after(number * SECONDS_BETWEEN_SUBMITS, partial(self._submit_one, call, options))

    def _submit_one(self, call, options):
        self._task_ids.append(self._fleet.queue.submit("quick", call, **options).id)

    def _handle(self, worker_number, context, *, seconds, fails=False):
        if self._incident == "kills during a backlog":
            self._step_toward(self._kill, worker_number)
        elif self._incident == "deploy during a backlog":
            self._step_toward(self._deploy, worker_number)
        self._outcomes.handle(seconds, context)
        if fails:
            self._failed_at[context.task.id] = self._fleet.engine.now()
            raise PermanentError("The address doesn't exist.")

    def _on_success(self, worker_number, task):
        if self._incident == "kills during hooks" and task.task_type == "quick":
            self._step_toward(self._kill, worker_number)
            self._fleet.bucket.clock.sleep(SUCCESS_HOOK_SECONDS)
        self._outcomes.note_hook(task)

    def _step_toward(self, strike, worker_number):
        self._steps_until_strike -= 1
        if self._steps_until_strike == 0:
            self._after(0, partial(strike, worker_number))

    def _after(self, seconds, function):
        self._fleet.engine.at(self._fleet.engine.time + seconds, function)
