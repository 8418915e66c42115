"""What the soak and the benchmarks ask a PostgreSQL server about itself."""

import psutil

from tests.support.helpers import wait_until
from tests.support.postgres import Postgres

CLIENTS = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"


def count_deadlocks(server: Postgres) -> int:
    """Count the deadlocks in all databases. Close your connections first."""
    # A session may not report its statistics until it ends.
    wait_until(lambda: server.run(server.url(), CLIENTS) == "1")
    return int(server.run(server.url(), "SELECT sum(deadlocks) FROM pg_stat_database"))


def postmaster(server: Postgres) -> psutil.Process:
    """Return the parent of the server's processes."""
    return psutil.Process(int((server.folder / "data/postmaster.pid").read_text().split()[0]))
