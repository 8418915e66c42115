"""Order keys work however a task is declared, submitted and run."""

import json

import pytest

from buquet import BuquetError
from buquet.contrib.django.compat import InvalidTask
from tests.contract.ways import DECLARE, RUN, SUBMIT, over

CALLS = [way for way in SUBMIT if way != "schedule"]

FAIL_ONCE = """
if n == 1 and context.attempt == 1:
    raise RuntimeError
return time.time()
"""


@over(DECLARE, CALLS, RUN)
def test_a_retry_holds_back_the_later_tasks_of_its_key(app):
    app.deploy(FAIL_ONCE, "order_per='account'", parameters="account, n")
    # Without the function, a producer has to name the key.
    options = {"order_key": "account=7"} if "plain command" in app.ways else {}
    first, second = (app.submit({"account": 7, "n": n}, **options) for n in (1, 2))

    first, second = app.run(first, second)
    assert first.order_key == second.order_key == "account=7"
    assert second.is_waiting or first.status == "completed"  # a slow burst may reach the retry

    if first.status == "pending":
        first, second = app.run_later(first) + app.run(second)
    assert first.output <= app.queue.get(second.id).output


@over(DECLARE, ["single"])
def test_status_shows_the_key_and_the_blocker(app):
    app.deploy(options="order_per='n'")
    first, _, third = (app.submit({"n": 0}) for _ in range(3))

    text = app.command("status", third.id)
    shown = json.loads(app.command("status", third.id, "--json"))

    assert "n=0" in text
    assert first.id in text
    assert (shown["order_key"], shown["waits_for"]) == ("n=0", first.id)
    assert "waits_for" not in app.command("status", first.id)


@over(["site", "django"], ["single"])
def test_a_sites_order_per_must_fit_the_function(app):
    app.deploy(site={"order_per": "account"}, parameters="account")
    assert app.submit({"account": 7}).order_key == "account=7"

    with pytest.raises((BuquetError, InvalidTask), match="'account', which is not an argument"):  # noqa: PT012
        app.deploy(site={"order_per": "account"})
        app.submit()
