"""The option `order_per`: which order key a call gets."""

from collections.abc import Callable
from typing import Any

from buquet.errors import InvalidOptions
from buquet.handlers import per, resolve
from buquet.handlers.per import Per


def check_order_per(order_per: object, function: Callable[..., Any] | None) -> None:
    """Raise `InvalidOptions` unless `order_per` is valid, and fits the function if one is given."""
    if not (callable(order_per) or (isinstance(order_per, str) and order_per)):
        raise InvalidOptions(
            "order_per must be the name of an argument, or a function of the arguments, "
            f"not {order_per!r}."
        )
    if function is not None:
        name = getattr(function, "__qualname__", "the task")
        per.require_arguments(order_per, function, f"order_per of {name} needs")


def key_of_call(order_per: Per, given: Any, *, by_name: bool) -> str:
    """Return a call's order key.

    `given` is the task's arguments if `by_name` is true, and otherwise its whole input.

    Raises:
        InvalidOptions: if the call has no valid value.
    """
    value = per.text_of_call(order_per, given, by_name=by_name, option="order_per", noun="key")
    key = f"{order_per}={value}" if isinstance(order_per, str) else value
    resolve.check_order_key(key)
    return key
