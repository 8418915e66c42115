"""Keeps the routine messages of libraries out of a command's output."""

from __future__ import annotations

import logging


def hide_botocore_info() -> None:
    """Hide botocore's INFO records, unless the program has set its level or logs at DEBUG.

    If a project logs at INFO, cron would otherwise email "Found credentials" after every command.
    """
    botocore = logging.getLogger("botocore")
    if botocore.level == logging.NOTSET and not botocore.isEnabledFor(logging.DEBUG):
        botocore.setLevel(logging.WARNING)
