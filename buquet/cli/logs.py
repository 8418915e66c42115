"""Re-exports the log formatter and filter, since users' logging configurations name this module."""

from buquet.process.logs import JsonFormatter, TaskFilter

__all__ = ["JsonFormatter", "TaskFilter"]
