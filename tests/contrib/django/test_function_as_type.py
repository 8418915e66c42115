"""If you pass a function in place of a task type, the error says what to pass."""

import pytest

from buquet import InvalidOptions, connect
from tests.contrib.django.project.shop.tasks import add, thumbnail


@pytest.mark.parametrize(
    ("function", "advice", "schedule_advice"),
    [
        (thumbnail, r"Pass thumbnail\.task_type", r"Pass thumbnail\.prepare\(…\)\.$"),
        (add, r"add\.prepare\(…\)\[:2\]", r"Pass add\.prepare\(…\)\.$"),
        (print, r"Declare it .* print\.task_type", r"Declare it .* print\.prepare\(…\)\.$"),
    ],
    ids=["declared", "django", "undeclared"],
)
def test_the_error_says_what_to_pass(function, advice, schedule_advice):
    queue = connect("memory:")

    with pytest.raises(InvalidOptions, match=schedule_advice):
        queue.schedules.save("nightly", function, every=60)
    with pytest.raises(InvalidOptions, match=advice):
        queue.submit(function)


def test_the_advice_for_a_django_task_works():
    schedules = connect("memory:").schedules

    schedules.save("nightly", *add.prepare(1, 2)[:2], every=60)

    assert schedules.trigger("nightly").name == add.module_path
