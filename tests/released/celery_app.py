"""The Celery app whose calls are in the stored queues. It uses the Django site's queue."""

from datetime import timedelta

from celery.schedules import crontab

from buquet.contrib.celery import Celery


def make_app(clock):
    """Return the app. Its beat entries are due within two minutes, and then daily."""
    app = Celery("shop", fixups=[], set_as_current=False)
    app.now = clock.now
    app.conf.accept_content = ["json", "pickle"]

    @app.task(name="shop.add", shared=False)
    def add(left, right):
        return left + right

    @app.task(name="shop.total", shared=False)
    def total(numbers):
        return sum(numbers)

    @app.task(name="shop.echo", shared=False)
    def echo(value):
        return value

    @app.task(name="shop.fail", shared=False)
    def fail():
        raise ValueError("out of stock")

    @app.task(name="shop.flaky", shared=False, bind=True)
    def flaky(self):
        if not self.request.retries:
            raise self.retry(countdown=600)
        return self.request.retries

    @app.task(name="shop.tick", shared=False)
    def tick(name):
        return name

    soon = clock.now() + timedelta(minutes=2)
    daily = {"task": "shop.tick", "schedule": crontab(minute=soon.minute, hour=soon.hour)}
    app.conf.beat_schedule = {
        "beat-direct": daily | {"args": ["direct"]},
        # With this option, 0.13 stored a run as a task that sends the call.
        "beat-sent": daily | {"args": ["sent"], "options": {"headers": {"shop": "7"}}},
        "beat-disabled": daily | {"args": ["disabled"]},
    }
    return app
