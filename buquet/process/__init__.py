"""Runs workers as processes: loading, supervision, signals, logs and exit codes."""

from typing import TYPE_CHECKING

from buquet import lazy

if TYPE_CHECKING:
    from buquet.process.exits import run_and_exit
    from buquet.process.service import Service
    from buquet.process.serving import serve
else:
    __getattr__, __dir__ = lazy.exports(
        __name__,
        {
            "exits": ["run_and_exit"],
            "service": ["Service"],
            "serving": ["serve"],
        },
    )

__all__ = ["Service", "run_and_exit", "serve"]
