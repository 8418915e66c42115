"""Celery apps on a queue in memory, with a fake clock."""

import pytest
from celery import _state, signals
from celery.app import trace

from buquet import Queue
from buquet.contrib.celery import Celery
from buquet.store import MemoryStore


@pytest.fixture
def make_app(clock, monkeypatch):
    """Return a function that makes an app from settings. Celery's globals are restored later."""
    monkeypatch.setattr(_state, "_on_app_finalizers", _state._on_app_finalizers.copy())
    monkeypatch.setattr(_state, "default_app", None)
    monkeypatch.setattr(_state._tls, "current_app", None)
    apps = []

    def make(queue=None, **settings):
        app = Celery("shop", fixups=[])
        app.conf.update({"broker_url": "memory://"} | settings)
        queue = queue or Queue(MemoryStore(clock))
        app._queue_by_url["memory:"] = queue
        app.now = queue.now
        apps.append(app)
        return app

    yield make
    for app in apps:
        trace.reset_worker_optimizations(app)
        app.close()


@pytest.fixture
def app(make_app):
    return make_app()


@pytest.fixture(params=["buquet", "kept"])
def app_with_each_backend(request, make_app, tmp_path):
    """An app whose results are in its queue, and one that keeps its own backend."""
    return make_app(result_backend=f"file://{tmp_path}" if request.param == "kept" else None)


@pytest.fixture
def record_signal():
    """Return a function that collects the arguments of a signal of Celery's in a list."""
    receivers = []

    def record(name):
        seen = []

        def receive(**arguments):
            seen.append(arguments)

        getattr(signals, name).connect(receive, weak=False)
        receivers.append((name, receive))
        return seen

    yield record
    for name, receive in receivers:
        getattr(signals, name).disconnect(receive)
