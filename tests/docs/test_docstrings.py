"""The examples in docstrings run."""

import doctest
import importlib
import pkgutil
from pathlib import Path

import buquet


def test_every_module_can_be_imported_and_its_examples_run() -> None:
    names = [each.name for each in pkgutil.walk_packages(buquet.__path__, "buquet.")]
    modules = map(importlib.import_module, names)

    results = {
        module.__name__: doctest.testmod(module)
        for module in modules
        if ">>>" in Path(module.__file__).read_text("utf-8")
    }

    assert [name for name, result in results.items() if result.failed] == []
    assert sum(result.attempted for result in results.values()) > 10
