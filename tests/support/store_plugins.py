"""Offers stores by entry points, as installed packages do."""

import os
from contextlib import contextmanager

import pytest

from buquet.store import plugins


@contextmanager
def installing_plugins(folder):
    """Put a folder on the path, also for child processes. Yield a function that installs in it."""

    def install(package, **target_by_scheme):
        metadata = folder / f"{package.replace('-', '_')}-1.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: {package}\nVersion: 1\n")
        lines = (f"{scheme} = {target}" for scheme, target in target_by_scheme.items())
        (metadata / "entry_points.txt").write_text("\n".join(["[buquet.stores]", *lines]))

    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        plugins._entry_points.cache_clear()
        try:
            yield install
        finally:
            plugins._entry_points.cache_clear()
