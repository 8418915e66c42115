"""Keeps the routine messages of libraries out of a command's output."""

import logging

_ROUTINE_LOGGERS = ("credentials", "configprovider", "httpchecksum", "tokens")
"""The botocore loggers that log at INFO when nothing is wrong. A filter on their parent wouldn't
see their records."""


def hide_botocore_info() -> None:
    """Hide botocore's routine INFO records, unless the program sets its level or logs at DEBUG.

    If a project logs at INFO, cron would otherwise email "Found credentials" after every command.
    Setting a level here would override the root level that the app sets when it is imported.
    """
    for name in _ROUTINE_LOGGERS:
        logging.getLogger(f"botocore.{name}").addFilter(_is_wanted)


def _is_wanted(record: logging.LogRecord) -> bool:
    logger = logging.getLogger(record.name)
    has_own_level = bool(logger.level or logging.getLogger("botocore").level)
    return record.levelno != logging.INFO or has_own_level or logger.isEnabledFor(logging.DEBUG)
