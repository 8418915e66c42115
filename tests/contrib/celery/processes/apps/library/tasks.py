"""The tasks of a library that knows nothing of buquet."""

from celery import shared_task


@shared_task
def shout(text):
    return text.upper()
