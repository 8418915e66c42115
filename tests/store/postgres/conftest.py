import pytest

from buquet import connect
from tests.support.postgres import postgres_server


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.fixture
def url(postgres):
    """The URL of an empty database."""
    return postgres.create_database()


@pytest.fixture
def queue(url):
    with connect(url) as queue:
        yield queue


@pytest.fixture
def store(queue):
    return queue.store
