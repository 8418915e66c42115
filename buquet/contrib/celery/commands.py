"""Adapts the few of Celery's handlers for remote commands that can't run as they are on buquet."""

import re
from collections import ChainMap
from collections.abc import Mapping
from functools import partial
from typing import Any

from celery.utils.functional import maybe_list
from celery.worker.control import Panel, ok
from celery.worker.pidbox import Pidbox

_PASSWORD_IN_URL = re.compile(r"(://[^\s:/@]*:)\S*(?=@)|(\bpassword=)[^\s&'\"]+")


def adapt_handlers(consumer: Any) -> None:
    """Put the adapted handlers in front of those of a worker's mailbox."""
    adapted = {
        "revoke": _confirm_revoke,
        "terminate": _confirm_revoke,
        "revoke_by_stamped_headers": _remember_stamps,
        "time_limit": _set_time_limit,
        **{name: partial(_without_passwords, name) for name in ("conf", "dump_conf", "report")},
    }
    for step in consumer.steps:
        if isinstance(box := getattr(step, "box", None), Pidbox):
            box.node.handlers = ChainMap(adapted, box.node.handlers)


def _confirm_revoke(_state: Any, task_id: Any, **_: Any) -> Any:
    """Only reply, since the sender has revoked the calls in the store.

    Celery's handler would wait for the store in the event loop, and would refuse a replay.
    """
    return ok(f"tasks {set(maybe_list(task_id) or ())} flagged as revoked")


def _remember_stamps(state: Any, headers: Any, terminate: bool = False, **_: Any) -> Any:
    """Keep the stamps for later calls. The sender has ordered any termination in the store."""
    reply = Panel.data["revoke_by_stamped_headers"](state, headers)
    return ok(f"headers {headers} revoked") if terminate else reply


def _set_time_limit(state: Any, **arguments: Any) -> Any:
    reply = Panel.data["time_limit"](state, **arguments)
    state.consumer.update_strategies()  # they have copies of the limits
    return reply


def _without_passwords(name: str, state: Any, **arguments: Any) -> Any:
    """Mask URLs too, since the store's readers can see a reply. Celery goes by settings' names."""
    return _masked(Panel.data[name](state, **arguments))


def _masked(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _masked(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_masked(each) for each in value]
    return _PASSWORD_IN_URL.sub(r"\1\2********", value) if isinstance(value, str) else value
