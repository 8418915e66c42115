"""Forwards a child's log records to the log handlers that only the worker has.

Logging that is set up on import exists in the child too, and is left alone: its filters and
formatters may need the child's context variables. A script's main block is not run there.
"""

from __future__ import annotations

import logging
import os
import reprlib

from attrs import frozen

from buquet.worker.execute.isolation.channel import Channel
from buquet.worker.execute.isolation.references import try_dumps, try_loads


@frozen
class LoggerState:
    """The configuration of one of the worker's loggers."""

    name: str
    level: int
    propagate: bool
    has_handlers: bool

    def apply(self, channel: Channel) -> None:
        """Make the child's logger of this name behave alike."""
        logger = logging.getLogger(self.name)
        logger.setLevel(self.level)
        logger.propagate = self.propagate
        if self.has_handlers and not _has_handlers(logger):
            logger.addHandler(_Forwarder(self.name, channel))


def logger_states() -> list[LoggerState]:
    """Describe the loggers of this process."""
    return [
        LoggerState(each.name, each.level, each.propagate, _has_handlers(each))
        for each in (logging.root, *logging.root.manager.loggerDict.copy().values())
        if isinstance(each, logging.Logger)
    ]


def _has_handlers(logger: logging.Logger) -> bool:
    return not all(isinstance(each, logging.NullHandler) for each in logger.handlers)


@frozen
class Logged:
    """From a child: a record for the handlers of one logger."""

    logger: str
    fields: dict[str, bytes | None]

    def emit(self) -> None:
        """Pass the record to the worker's log handlers."""
        record = logging.makeLogRecord({name: try_loads(it) for name, it in self.fields.items()})
        for handler in logging.getLogger(self.logger).handlers:
            if record.levelno >= handler.level:
                handler.handle(record)


class _Forwarder(logging.Handler):
    def __init__(self, logger: str, channel: Channel) -> None:
        super().__init__()
        self._logger = logger
        self._channel = channel
        self._pid = os.getpid()

    def emit(self, record: logging.LogRecord) -> None:
        if os.getpid() != self._pid:  # a fork would write into the middle of our messages
            logging.StreamHandler().emit(record)
            return
        try:
            self.format(record)  # fills in `message` and `exc_text`
            fields = vars(record) | {"msg": record.message, "args": None, "exc_info": None}
            pickled = {
                name: try_dumps(it) or try_dumps(reprlib.repr(it)) for name, it in fields.items()
            }
            self._channel.send(Logged(self._logger, pickled))
        except Exception:  # noqa: BLE001 -- as in every log handler
            self.handleError(record)
