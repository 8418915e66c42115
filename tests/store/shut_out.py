"""A folder into which the user who runs the tests may not look, also where that is root."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from importlib import _bootstrap
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

NOBODY = 65534


@contextmanager
def shut_out(folder: Path) -> Iterator[Path]:
    """Give a folder in a new one of another user; it can't be seen whether it is there."""
    folder.mkdir(mode=0)
    try:
        with _without_root() if os.geteuid() == 0 else nullcontext():
            yield folder / "inner"
    finally:
        folder.chmod(0o700)


@contextmanager
def _without_root() -> Iterator[None]:
    """Give up root, except while a module is imported.

    Code imports on first use, and the checkout or Python may lie where only root can read them.
    """
    load = _bootstrap._find_and_load  # `import` and `import_module` share no public hook

    def load_as_root(*arguments: object) -> ModuleType:
        with _as_user(0):
            return load(*arguments)

    with patch.object(_bootstrap, "_find_and_load", load_as_root), _as_user(NOBODY):
        yield


@contextmanager
def _as_user(user_id: int) -> Iterator[None]:
    earlier = os.geteuid()
    os.seteuid(user_id)
    try:
        yield
    finally:
        os.seteuid(earlier)
