"""Copies of inputs, outputs and progress data."""

from collections import OrderedDict

from buquet.core import payload


def test_copy_keeps_the_order_of_a_reordered_ordered_dict():
    steps = OrderedDict(ship=1, pay=2)
    steps.move_to_end("ship")  # an encoder that reads the dict's own table ignores this

    assert list(payload.copy(payload.check(steps, "input").document)) == ["pay", "ship"]
