"""The worker's handlers, and how long their tasks take."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection

from attrs import define, field

from buquet.client.handler import Handler
from buquet.client.limit import Limit, LimitKey
from buquet.client.naming import aliases
from buquet.clock import Clock
from buquet.core.model import Task
from buquet.core.records import EVERYTHING, WorkerRecord
from buquet.errors import ConfigurationError, StoreError
from buquet.worker.jobs import Candidate, Claim
from buquet.worker.limits import LocalLimit

logger = logging.getLogger(__name__)


@define
class HandlerRegistry:
    """The handlers of a worker."""

    handlers: dict[str, Handler] = field(factory=dict)
    """By their task types, and by the aliases of these."""
    _aliases: set[str] = field(factory=set, init=False)
    limits: dict[str, LocalLimit] = field(factory=dict)
    """By the kinds of tasks, as `Task.kind` has them."""
    _functions: dict[str, Handler] = field(factory=dict, init=False)
    """The handlers of the Django functions that have come up, by kind."""
    _limit_of: dict[Handler, LocalLimit] = field(factory=dict, init=False)
    clock: Clock | None = None
    paused: Collection[str] = ()
    """The paused task types; `*` stands for all. Each heartbeat updates them."""
    durations: dict[str, float] = field(factory=dict, init=False)
    """How many seconds the attempts of each kind have taken lately."""
    held_back: dict[str, float] = field(factory=dict, init=False)
    """When a limit last kept each kind from a free thread, in epoch seconds."""
    peers: Collection[WorkerRecord] = field(default=(), init=False)
    """The other workers, as the roster has them."""

    def add(self, handler: Handler, clock: Clock) -> None:
        """Register a handler.

        Raises:
            ConfigurationError: if the type already has a handler.
        """
        names = _declared_names(handler)
        for name in names:
            known = self.handlers.get(name)
            if known is not None and name in _declared_names(known):
                raise ConfigurationError(
                    f"Task type {name!r} already has a handler: {known.name}. "
                    "Give this one another name."
                )
        for other in self.handlers.values():
            _require_same_terms(handler, other)
        self.clock, limit = clock, _local_limit(handler, clock)
        for name in names:
            self._drop_alias(name)
            self.handlers[name] = handler
            if limit:
                self.limits[name] = limit
        self._add_script_names(handler)

    def _add_script_names(self, handler: Handler) -> None:
        for alias in aliases(handler.function, handler.task_type):
            if alias in self._aliases:  # it could mean either function
                self._drop_alias(alias)
            elif alias not in self.handlers:
                self._aliases.add(alias)
                self.handlers[alias] = handler
                if handler.task_type in self.limits:
                    self.limits[alias] = self.limits[handler.task_type]

    def _drop_alias(self, name: str) -> None:
        if name in self.handlers and name not in _declared_names(self.handlers[name]):
            del self.handlers[name]
            self.limits.pop(name, None)

    def only(self, task_types: Collection[str]) -> HandlerRegistry:
        """Return a registry of some of the handlers.

        Raises:
            ConfigurationError: if there is none for one of the types.
        """
        for task_type in task_types:
            if task_type not in self.handlers:
                known = ", ".join(sorted(self.handlers))
                raise ConfigurationError(
                    f"There is no handler for task type {task_type!r}. Registered types: {known}."
                )
        chosen = {self.handlers[name] for name in task_types}
        return HandlerRegistry(
            {name: each for name, each in self.handlers.items() if each in chosen},
            self.limits,
            self.clock,
        )

    def handler_of(self, task: Task) -> Handler:
        """Return the handler of a task whose type this worker serves."""
        return self.find(task.kind) or self.handlers[task.task_type]

    def find(self, kind: str) -> Handler | None:
        """Return the handler of a kind. The first time, that may import a Django function."""
        if found := self.known(kind):
            return found
        task_type, _, function = kind.partition(" ")
        of_type = self.handlers.get(task_type)
        if of_type is None:
            return None
        try:
            found = of_type.functions(function) if of_type.functions else None
        except (Exception, SystemExit):  # the attempt runs into the same error, and stores it
            logger.debug("Could not import %s.", function, exc_info=True)
        if found and self.clock and (limit := _local_limit(found, self.clock)):
            self.limits[kind] = self._limit_of.setdefault(found, limit)  # aliases share it
        elif task_type in self.limits:
            self.limits[kind] = self.limits[task_type]
        return self._functions.setdefault(kind, found) if found else of_type

    def known(self, kind: str) -> Handler | None:
        """Return the handler of a kind if it has been found, without running user code."""
        return self.handlers.get(kind) or self._functions.get(kind)

    def shared_limit(self, kind: str) -> Limit | None:
        """Return the shared limit of a kind whose handler has been found."""
        handler = self.known(kind)
        return handler.limit if handler else None

    def is_limited(self, kind: str) -> bool:
        """Return whether a kind has a limit of either sort."""
        return kind in self.limits or self.shared_limit(kind) is not None

    def limit_key(self, task: Task, limit: Limit) -> LimitKey:
        """Return the key of a task's shared limit. Tasks that have none share one.

        Raises:
            StoreError: if its large input can't be read.
        """
        try:
            handler = self.handler_of(task)
            return handler.limit_key(limit, handler.input_of(task) if limit.per else None)
        except StoreError:
            raise
        except (Exception, SystemExit):  # its producer lacked the code, and could not refuse it
            logger.debug("Task %s has no key for limit %r.", task.id, limit.name, exc_info=True)
            return LimitKey(limit, "(no key)")

    def is_paused(self, kind: str) -> bool:
        """Return whether a type or a Django function is paused."""
        if not self.paused:
            return False
        declared = handler.task_type if (handler := self.known(kind)) else kind
        return any(name in self.paused for name in (*kind.split(" "), declared, EVERYTHING))

    def serves(self, task_type: str) -> bool:
        """Return whether there is a handler for a type, and it is not paused."""
        return task_type in self.handlers and not self.is_paused(task_type)

    def served(self) -> frozenset[str]:
        """Return the types that have a handler and are not paused."""
        types = frozenset(self.handlers)
        return frozenset(filter(self.serves, types)) if self.paused else types

    def room(self, reading: Collection[Candidate], ending: Collection[Claim]) -> dict[str, float]:
        """Return how many more tasks of each served kind its limit allows.

        Args:
            reading: batches that are being read. Each will need room for one.
            ending: claims that end with the next write.
        """
        room = dict.fromkeys(self.served(), math.inf)
        for kind, limit in tuple(self.limits.items()):
            if kind.partition(" ")[0] in room:
                ends = sum(each.kind == kind for each in ending)
                reads = sum(each.kind == kind for each in reading)
                room[kind] = max(limit.room(ending=ends) - reads, 0)
        return room

    def opens_in(self) -> float:
        """Return in how many seconds the first of the reached limits opens again."""
        waits = (limit.opens_in() for limit in tuple(self.limits.values()))
        return min((wait for wait in waits if wait > 0), default=math.inf)

    def lately_held_back(self, now: float) -> tuple[str, ...]:
        """Return the kinds that a limit has held back since about the last sweep."""
        return tuple(sorted(kind for kind, at in self.held_back.copy().items() if now - at < 90))

    def note_duration(self, kind: str, seconds: float) -> None:
        """Record how long an attempt took. The mean favours recent ones."""
        mean = self.durations.get(kind, seconds)
        self.durations[kind] = mean + 0.2 * (seconds - mean)


def _declared_names(handler: Handler) -> tuple[str, ...]:
    return (handler.task_type, *handler.aliases)


def _require_same_terms(one: Handler, other: Handler) -> None:
    ours, theirs = one.limit, other.limit
    if not (ours and theirs and ours.name == theirs.name):
        return
    if len({(each.concurrency, each.spacing, each.per is None) for each in (ours, theirs)}) > 1:
        raise ConfigurationError(
            f"{other.name} and {one.name} share the limit {ours.name!r}, but define it "
            "differently. Use one Limit for both, or two names."
        )


def _local_limit(handler: Handler, clock: Clock) -> LocalLimit | None:
    if handler.concurrency is None and handler.rate is None:
        return None
    return LocalLimit(clock, handler.concurrency, handler.rate)
