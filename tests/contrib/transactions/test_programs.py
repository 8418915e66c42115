"""A few programs for each framework, database and store."""

import pytest

from tests.contrib.transactions.apps import APPS
from tests.contrib.transactions.places import running_app
from tests.contrib.transactions.running import failure_of
from tests.support.marks import heavy


@pytest.mark.long
@pytest.mark.parametrize(
    ("database", "store", "seeds"),
    [
        ("sqlite", "sqlite", (*range(20), 2248, 2486, 710107, 710853)),
        ("postgres", "postgres", range(100, 108)),
        ("mariadb", "seaweed", range(200, 204)),
        heavy("postgres", "sqlite", range(300, 340)),
        heavy("sqlite", "postgres", range(400, 440)),
    ],
    ids=str,
)
@pytest.mark.parametrize("framework", APPS)
def test_calls_take_effect_in_order_at_the_commit(
    request, tmp_path, framework, database, store, seeds
):
    server = request.getfixturevalue("seaweed") if store == "seaweed" else None
    with running_app(framework, database, store, tmp_path, server) as (app, stores):
        for seed in seeds:
            if failure := failure_of(app, stores, seed):
                pytest.fail(failure[1], pytrace=False)
