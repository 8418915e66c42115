"""Tasks and steps that the tests of Celery apps share."""

from types import SimpleNamespace

from buquet import Queue, Sweeper
from buquet.contrib.celery import retention


def declare(app, name, **options):
    """Return a decorator like `app.task` that also takes a lambda."""

    def decorate(function):
        function.__name__ = "run"
        return app.task(name=name, shared=False, **options)(function)

    return decorate


def declare_tasks(app):
    """Declare some ordinary tasks. `calls` lists the name and arguments of each run."""
    calls = []

    def task(function):
        def run(*args, **kwargs):
            calls.append((function.__name__, *args))
            return function(*args, **kwargs)

        return app.task(name=function.__name__, shared=False)(run)

    def add(left, right):
        return left + right

    def total(numbers):
        return sum(numbers)

    def echo(value=None):
        return value

    def fail(*_):
        raise ValueError("out of stock")

    functions = (add, total, echo, fail)
    return SimpleNamespace(calls=calls, **{each.__name__: task(each) for each in functions})


def run_all(app):
    """Run tasks until none is left, including those that are due later."""
    for _ in range(500):
        app.worker.drain()
        due = [task.available_at for task in app.queue.list("pending") if not task.is_waiting]
        if not due:
            return
        app.queue.store.clock.advance(max((min(due) - app.queue.now()).total_seconds(), 0.001))
    raise AssertionError("Tasks are still pending.")


def queue_without_app(app):
    """Return the app's queue as a process has it that doesn't import the app, such as cron's."""
    return Queue(app.queue.store)


def sweep_without_app(app):
    Sweeper(queue_without_app(app)).sweep_once()


def prune_after(app, clock, **span):
    clock.advance(**span)
    with retention.pruning(app, burst=True):
        pass


def stored(app):
    return sorted((task.name, str(task.status)) for task in app.queue.list())
