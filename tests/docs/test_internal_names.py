"""The pages for readers of the code name what is there."""

import importlib
import inspect
import pkgutil
import re
from collections import defaultdict
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

import buquet
from tests.docs.attributes import ATTRIBUTES
from tests.docs.reading import ROOT, name_of, prose

ARCHITECTURE = ROOT / "docs" / "internals" / "architecture.md"
PAGES = [ARCHITECTURE, ROOT / "docs" / "internals" / "protocol.md"]
FILE = re.compile(r"`((?!tests/)(?:\w+/)*\w+\.py)`")
IN_CODE = re.compile(r"`([\w./]+)`")
DOTTED = re.compile(r"`(\w+)\.(\w+)(?:\(\w*\))?`")
PLACED = re.compile(r"`([\w.]+)` in `([\w/]+\.py)`")


def module_of(file: str) -> Any:
    return importlib.import_module("buquet." + file.removesuffix(".py").replace("/", "."))


def named() -> Iterator[tuple[str, str]]:
    """The file and each name before it, for each row of a table whose last cell is a file."""
    for line in ARCHITECTURE.read_text("utf-8").splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if line.startswith("|") and FILE.fullmatch(cells[-1]):
            for name in IN_CODE.findall(cells[-2]):
                yield cells[-1].strip("`"), name


def test_files_named_in_architecture_doc_exist() -> None:
    files = FILE.findall(ARCHITECTURE.read_text("utf-8"))

    assert len(files) > 30
    assert [each for each in files if not (ROOT / "buquet" / each).is_file()] == []


@pytest.mark.parametrize(("file", "name"), sorted(set(named())))
def test_functions_named_in_architecture_doc_are_in_their_files(file: str, name: str) -> None:
    assert callable(attrgetter(name)(module_of(file)))


def test_the_places_to_make_a_change_exist() -> None:
    places = PLACED.findall(prose(ARCHITECTURE))

    assert {"Order.first", "FUNCTION_PATH_BY_COMMAND", "ACTIONS"} <= {name for name, _ in places}
    for name, file in places:
        assert attrgetter(name)(module_of(file))


@pytest.fixture(scope="module")
def owners() -> dict[str, list[Any]]:
    """The modules and classes of buquet, by name.

    The modules `queue`, `worker` and `context` are left out: in the documents these words are the
    objects of a program, whose attributes tests/docs/test_public_names.py checks.
    """
    found: dict[str, list[Any]] = defaultdict(list)
    for each in pkgutil.walk_packages(buquet.__path__, "buquet."):
        if each.name != "buquet.__main__":  # it is the program
            module = importlib.import_module(each.name)
            found[each.name.rpartition(".")[2]].append(module)
            for name, kind in inspect.getmembers(module, inspect.isclass):
                found[name].append(kind)
    return {name: kinds for name, kinds in found.items() if name not in ATTRIBUTES}


def _has(owner: Any, name: str) -> bool:
    return hasattr(owner, name) or name in getattr(owner, "__annotations__", ())


@pytest.mark.parametrize("path", PAGES, ids=name_of)
def test_every_method_that_is_named_exists(path: Path, owners: dict[str, list[Any]]) -> None:
    pairs = DOTTED.findall(prose(path))

    unknown = [
        f"{owner}.{name}"
        for owner, name in pairs
        if owner in owners and name != "py" and not any(_has(x, name) for x in owners[owner])
    ]

    assert unknown == []
