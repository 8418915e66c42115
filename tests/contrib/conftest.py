"""A Django site, set up once in a process."""

import django
import pytest

from buquet.testing import FakeClock
from tests.support.values import NOON

django.setup()


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock(NOON)
