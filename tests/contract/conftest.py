from contextlib import ExitStack

import django
import pytest

from tests.contract.app import App

django.setup()


@pytest.fixture
def app(request, tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield App(request.param, tmp_path, monkeypatch, stack)
