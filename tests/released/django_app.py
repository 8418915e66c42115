"""A function of `django.tasks`. The stored queues name it by its path, so it must stay here."""

from django.tasks import task


@task
def divide(dividend, divisor):
    return dividend / divisor


@task
def sync(user, full=False):
    return [user, full]
