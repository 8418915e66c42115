"""A visitor's own tasks. Their headers say whose they are, so the site needs no table for them."""

from datetime import timedelta
from uuid import uuid4

from django.http import Http404

from buquet import TaskNotFound
from buquet.contrib.django import get_queue


def visitor_id(request):
    """A site with logins would return `str(request.user.pk)`."""
    return request.session.setdefault("visitor", uuid4().hex)


def own_headers(request, label):
    return {"visitor": visitor_id(request), "label": label}


def own_tasks(request):
    """Return the visitor's unfinished tasks, and those that have ended in the last hour."""
    queue = get_queue()
    own = {"visitor": visitor_id(request)}
    since = queue.now() - timedelta(hours=1)
    unfinished = queue.list(["pending", "running"], with_headers=own)
    ended = queue.list(
        ["completed", "failed", "cancelled", "expired", "archived"], with_headers=own, since=since
    )
    by_id = {task.id: task for task in [*unfinished, *ended]}  # a task may end between the lists
    return sorted(by_id.values(), key=lambda task: task.created_at, reverse=True)


def own_task_or_404(request, task_id):
    try:
        task = get_queue().get(task_id)
    except TaskNotFound as error:
        raise Http404 from error
    if task.headers.get("visitor") != visitor_id(request):
        raise Http404
    return task
