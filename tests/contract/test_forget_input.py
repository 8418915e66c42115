"""A task forgets its input and its output, however it is declared, submitted and run."""

import pytest

from buquet import BuquetError
from tests.contract.ways import RUN, SUBMIT, over

WAYS = [way for way in SUBMIT if way != "schedule"]


@over(submit=WAYS, run=RUN)
def test_handler_and_hooks_get_payloads_before_they_are_forgotten(app):
    app.deploy("assert n == 'secret'; return n", "forget_output=True")
    seen = []
    (app.worker if app.declared == "worker" else app.module.tasks).on_success(seen.append)

    [task] = app.run(app.submit({"n": "secret"}, forget_input="completed"))

    assert (task.status, task.name, task.is_input_forgotten) == ("completed", app.name, True)
    assert "secret" not in str(task.to_dict())
    assert "secret" in str(seen[0].input)


@over(declare=["registry", "site", "django"], submit=["single", "outbox"])
@pytest.mark.parametrize("size", [1, 70_000])
def test_the_result_of_a_function_that_forgets_by_default_can_be_read(app, size):
    options = {"forget_input": "ended", "forget_output": True}
    app.deploy("return object()", defaults=f"**{options}", site=options, returns=" -> int")

    [task] = app.run(app.submit({"n": "x" * size}))

    assert task.is_input_forgotten
    if app.declared == "django":
        result = app.function.get_result(task.id)
        assert (result.status, result.kwargs, result.return_value) == ("SUCCESSFUL", {}, None)
    else:
        assert app.function.result(task) is None


@over(declare=["worker", "registry", "site", "flask"], submit=WAYS)
def test_invalid_forget_option_error_lists_valid_values(app):
    app.deploy()

    with pytest.raises(BuquetError, match="'completed', 'ended' or None"):
        app.submit(forget_input=True)
    assert list(app.queue.list()) == []
