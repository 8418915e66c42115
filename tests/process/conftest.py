"""Commands open their queue by its URL, so it has to be in a file."""

import pytest


@pytest.fixture
def queue(sqlite_queue):
    return sqlite_queue
