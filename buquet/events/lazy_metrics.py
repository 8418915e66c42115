"""Delays importing the metrics until a `Queue` is created: prometheus_client is slow to import."""

import os
import sys
from types import ModuleType

lazy from buquet.events import metrics

MULTIPROCESS_DIR_ENV_VAR = "PROMETHEUS_MULTIPROC_DIR"
"""The environment variable that turns on prometheus_client's multiprocess mode."""

is_cli_process = False
"""Whether this process is the `buquet` command. If so, metrics are loaded only if they have a
reader: prometheus_client is already imported, or PROMETHEUS_MULTIPROC_DIR is set."""


def load() -> ModuleType | None:
    """Import and return the module `metrics`; None if nothing could read the metrics."""
    has_reader = "prometheus_client" in sys.modules or MULTIPROCESS_DIR_ENV_VAR in os.environ
    if is_cli_process and not has_reader:
        return None
    return metrics
