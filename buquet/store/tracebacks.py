"""Keeps a URL's password out of the local variables that error trackers, such as Sentry, send."""

import sys
from collections.abc import Callable
from functools import wraps
from traceback import clear_frames


def hiding_locals[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that its exceptions keep their tracebacks, but no local variables."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        callers_error = sys.exception()
        try:
            return function(*args, **kwargs)
        except Exception as error:
            del args, kwargs  # this frame is still running, so it can't be cleared
            _clear_chain(error, skipped={id(callers_error)})
            raise

    return call


def _clear_chain(error: BaseException | None, skipped: set[int]) -> None:
    if error is None or id(error) in skipped:
        return
    skipped.add(id(error))
    clear_frames(error.__traceback__)
    _clear_chain(error.__cause__, skipped)
    _clear_chain(error.__context__, skipped)
