"""Reads and changes `control.json`, which holds the queue's pauses and schedule settings."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence

from attrs import evolve

from buquet.concurrency.shield import shielded
from buquet.core import codec, keys
from buquet.core.records import ALL_TASK_TYPES, QUEUE_PAUSE_PREFIX, Control, Pause, queue_names
from buquet.errors import DamagedObject, InvalidOptions, StoreUnavailable
from buquet.ledger.compare_and_set import Lost, Tries, put_if_unchanged
from buquet.store import Store

logger = logging.getLogger(__name__)

KEY = keys.CONTROL

MAX_TRIES = 10
"""How many races a change of the control object may lose."""


class ControlRecord:
    """Reads and changes the control object."""

    def __init__(self, store: Store, tries: Tries) -> None:
        self._store = store
        self._tries = tries
        self.last = Control()
        """The result of the latest `read`."""

    def read(self) -> Control:
        """Read the control object, and remember it in `last`."""
        self.last = control = self._read()[0]
        return control

    def _read(self) -> tuple[Control, str | None]:
        with shielded():
            stored = self._store.get(KEY)
        if stored is None:
            return Control(), None
        try:
            return codec.decode(stored.body, KEY, Control), stored.etag
        except DamagedObject as error:
            logger.warning(
                "The object %r can't be read, so nothing counts as paused: %s.", KEY, error.reason
            )
            return Control(has_schedules=True), stored.etag

    def change(self, edit: Callable[[Control], Control]) -> Control:
        """Apply an edit, retrying lost races, and return the result."""
        for _ in self._tries(MAX_TRIES):
            old, etag = self._read()
            new = edit(old)
            if new == old:
                return new
            body = codec.encode_record(new)
            result = put_if_unchanged(self._store, KEY, body, expected=etag, tries=self._tries)
            if not isinstance(result, Lost):
                return new
        raise StoreUnavailable(f"Other processes keep changing {KEY!r}. Nothing was changed.")

    def pause(self, names: Sequence[str], pause: Pause) -> None:
        """Add a pause under each of these keys. A pause that exists keeps its time and author."""
        self.change(lambda old: evolve(old, paused={**dict.fromkeys(names, pause), **old.paused}))

    def resume(self, names: Sequence[str]) -> None:
        """Remove the pauses with these keys. Raise `InvalidOptions` if everything stays paused."""

        def edit(old: Control) -> Control:
            if ALL_TASK_TYPES in old.paused and ALL_TASK_TYPES not in names:
                raise InvalidOptions(
                    f"Everything is paused, {names[0]} included. Resume without a type to clear "
                    "all pauses."
                )
            left = {key: each for key, each in old.paused.items() if key not in names}
            return evolve(old, paused=left)

        self.change(edit)

    def resume_all(self) -> None:
        """End all pauses."""
        self.change(lambda old: evolve(old, paused={}))

    def set_has_schedules(self) -> Control:
        """Set `has_schedules`, so that sweepers look for schedules from now on."""
        return self.change(lambda control: evolve(control, has_schedules=True))


def pause_keys(task_type: str | None, queue_name: str | Iterable[str] | None) -> list[str]:
    """Return the keys under which a pause is stored. `task_type` may itself be such a key."""
    if queue_name is not None and task_type is not None:
        raise InvalidOptions("Pass a task type or a queue name, not both.")
    if isinstance(task_type, str) and task_type.startswith(QUEUE_PAUSE_PREFIX):
        queue_name = task_type.removeprefix(QUEUE_PAUSE_PREFIX)
    if queue_name is not None:
        return [QUEUE_PAUSE_PREFIX + name for name in queue_names(queue_name)]
    return [
        ALL_TASK_TYPES if task_type in (None, ALL_TASK_TYPES) else keys.check_task_type(task_type)
    ]
