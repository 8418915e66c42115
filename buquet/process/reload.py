"""Notices when the source of an imported module changes, for development."""

import logging
import sys
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path

from buquet.clock import SystemClock
from buquet.concurrency.threads import new_thread
from buquet.worker.execute.tracebacks import is_library_file

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.5
"""The time between two checks of the source files, of which there are a few hundred at most."""


class SourceWatcher:
    """Calls `on_change` once, in its own thread, when the source of an imported module changes.

    `extra_files` are watched too, such as those of a module that failed to import.
    """

    def __init__(self, on_change: Callable[[], None], *, extra_files: Iterable[Path] = ()) -> None:
        self.changed: Path | None = None
        self._on_change = on_change
        self._extra_files = set(extra_files)
        self._first_stamps = {path: _mtime_and_size(path) for path in self._watched_files()}
        self._stop = SystemClock().event()
        self._thread = new_thread(self._watch, name="reload")

    def __enter__(self) -> SourceWatcher:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()

    def wait(self) -> None:
        """Wait until a source file has changed."""
        while self._thread.is_alive():  # on Windows, no signal interrupts a join
            self._thread.join(POLL_SECONDS)

    def _find_changed_file(self) -> Path | None:
        for path in self._watched_files():
            stamp = _mtime_and_size(path)
            if self._first_stamps.setdefault(path, stamp) != stamp:
                return path
        return None

    def _watch(self) -> None:
        while self.changed is None and not self._stop.wait(POLL_SECONDS):
            self.changed = self._find_changed_file()
        if self.changed is not None:
            logger.info("%s has changed.", self.changed.name)
            self._on_change()

    def _watched_files(self) -> set[Path]:
        """Return the extra files, and those of imported modules outside installed packages."""
        names = {getattr(module, "__file__", None) for module in list(sys.modules.values())}
        imported = {Path(name) for name in names if name and not is_library_file(name)}
        return imported | self._extra_files


def files_in_traceback(error: BaseException) -> set[Path]:
    """Return the files that were involved in an error: any of them may need a fix."""
    found: set[Path] = set()
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, SyntaxError) and cause.filename:
            found.add(Path(cause.filename))
        found |= {Path(frame.filename) for frame in traceback.extract_tb(cause.__traceback__)}
        cause = cause.__cause__ or cause.__context__
    return {path for path in found if path.is_file() and not is_library_file(str(path))}


def _mtime_and_size(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size
