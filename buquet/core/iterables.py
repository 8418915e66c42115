"""Lets every option that takes several values take any iterable."""

from collections.abc import Iterable, Iterator
from typing import Any


def as_tuple(given: Any) -> Any:
    """Return one value or several as a tuple, and None as None.

    A model with an `id` is one value, although it may be iterable.

    >>> as_tuple(map(str.strip, [" mail", " post"])), as_tuple("mail")
    (('mail', 'post'), ('mail',))
    """
    if isinstance(given, Iterable) and not (isinstance(given, str | bytes) or hasattr(given, "id")):
        return tuple(given)
    return None if given is None else (given,)


def read_iterators(options: Any) -> Any:
    """Replace each iterator among the options with a tuple, and return the options.

    It works in place, since whoever has them may use them again, and would find the iterator empty.
    """
    # `isinstance` would evaluate a lazy object.
    for name in [name for name, value in options.items() if issubclass(type(value), Iterator)]:
        options[name] = tuple(options[name])
    return options
