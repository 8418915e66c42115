"""The option `fair`: to which tenant a task belongs.

A tenant is named by a digest, so that the keys in a store show no customer's name or address.
"""

import hashlib
import json
from collections.abc import Callable
from typing import Any

from buquet.core.keys import TENANT_DIGITS
from buquet.errors import InvalidOptions
from buquet.handlers import per
from buquet.handlers.per import Per


def check_fair(fair: object, function: Callable[..., Any] | None) -> None:
    """Raise `InvalidOptions` unless `fair` is valid, and fits the function if one is given."""
    if isinstance(fair, bool):
        return
    if not (callable(fair) or (isinstance(fair, str) and fair)):
        raise InvalidOptions(
            "fair must be True, the name of an argument, or a function of the arguments, "
            f"not {fair!r}."
        )
    if function is not None:
        name = getattr(function, "__qualname__", "the task")
        per.require_arguments(fair, function, f"fair of {name} needs")


def tenant_of_type(task_type: str) -> str:
    """Return the tenant that all tasks of a type, or of a Django function, form."""
    return _digest("type", task_type)


def tenant_of_call(fair: Per, given: Any, *, by_name: bool) -> str:
    """Return a call's tenant. Equal values are one tenant, whatever the function.

    `given` is the task's arguments if `by_name` is true, and otherwise its whole input.

    Raises:
        InvalidOptions: if the call has no valid value.
    """
    value = per.text_of_call(fair, given, by_name=by_name, option="fair", noun="tenant")
    return _digest("value", value)


def _digest(*parts: str) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:TENANT_DIGITS]
