"""Decides what the command line and the dashboard show of a call that has `argsrepr`."""

from __future__ import annotations

from typing import Any

from celery.utils.saferepr import saferepr

_REPR_OPTIONS = frozenset({"argsrepr", "kwargsrepr"})


def default_reprs(app: Any, args: Any, kwargs: Any) -> dict[str, str]:
    """Return the `argsrepr` and `kwargsrepr` that Celery gives a call by default."""
    levels = app.conf.get("task_repr_maxlevels", 3)
    return {
        "argsrepr": saferepr(args, app.amqp.argsrepr_maxsize, maxlevels=levels),
        "kwargsrepr": saferepr(kwargs, app.amqp.kwargsrepr_maxsize, maxlevels=levels),
    }


def reprs_if_hidden(app: Any, headers: dict[str, Any], body: Any) -> dict[str, Any]:
    """Return the `argsrepr` and `kwargsrepr` of a message that holds a secret; else nothing.

    The secret may also be in a later step of its chain, in a callback, or in a chord's body.
    """
    args, kwargs, canvas = body
    if headers["task"].startswith("celery.") and _has_repr_option([args, kwargs]):
        # Celery's own tasks take signatures as arguments, and the default would show those.
        return {"argsrepr": "(...)", "kwargsrepr": "{...}"}
    reprs = {name: headers.get(name) for name in _REPR_OPTIONS}
    is_hidden = _has_repr_option(canvas) or reprs != default_reprs(app, args, kwargs)
    return reprs if is_hidden else {}


def _has_repr_option(value: Any) -> bool:
    if isinstance(value, dict):
        return not _REPR_OPTIONS.isdisjoint(value) or any(map(_has_repr_option, value.values()))
    return isinstance(value, list | tuple) and any(map(_has_repr_option, value))


def as_arguments(reprs: dict[str, Any]) -> dict[str, str]:
    """Return the text that is shown in place of a call's `args` and `kwargs`."""
    return {"args": str(reprs["argsrepr"]), "kwargs": str(reprs["kwargsrepr"])}
