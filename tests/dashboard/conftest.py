import pytest

from buquet import Queue
from buquet.dashboard import Dashboard
from buquet.store import MemoryStore
from buquet.testing import FakeClock
from tests.dashboard.browser import TOKEN, Browser


@pytest.fixture
def queue(clock: FakeClock) -> Queue:
    return Queue(MemoryStore(clock), by="ann@web-1")


@pytest.fixture
def browser(queue: Queue) -> Browser:
    """A browser that has opened the link with the token."""
    browser = Browser(Dashboard(queue, token=TOKEN, is_local=True))
    browser.send("GET", f"/?token={TOKEN}")
    return browser
