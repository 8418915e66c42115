"""The public names are complete, sorted and documented."""

from __future__ import annotations

import inspect
import re
from types import ModuleType

import pytest
from attrs import fields

import buquet
import buquet.testing
from buquet import Queue, Task, TaskContext, Worker, errors
from buquet.core import expiry_reasons
from buquet.handlers.options import SubmitOptions
from buquet.store.s3 import S3Store
from tests.docs.reading import ROOT

API = (ROOT / "docs" / "api.md").read_text("utf-8")
WORDS = set(re.findall(r"\w+", API))


def public(kind: type) -> set[str]:
    """The public names of a class."""
    return {name for name in vars(kind) if not name.startswith("_")}


@pytest.mark.parametrize("module", [buquet, buquet.testing], ids=lambda module: module.__name__)
def test_the_public_names_are_sorted_and_complete(module: ModuleType) -> None:
    there = {
        name
        for name, value in inspect.getmembers(module)
        if not name.startswith("_") and not inspect.ismodule(value) and name != "TYPE_CHECKING"
    }

    assert module.__all__ == sorted(module.__all__)
    assert set(module.__all__) == there


def test_every_error_is_public() -> None:
    raised = {name for name, value in vars(errors).items() if inspect.isclass(value)}
    ours = {name for name in raised if getattr(errors, name).__module__ == errors.__name__}

    assert ours - {"HandlerOutdated"} <= set(buquet.__all__)


@pytest.mark.parametrize("name", [*buquet.__all__, *buquet.testing.__all__])
def test_every_public_name_is_documented(name: str) -> None:
    assert name in WORDS


@pytest.mark.parametrize("kind", [Queue, Worker, TaskContext], ids=lambda kind: kind.__name__)
def test_every_public_method_is_documented(kind: type) -> None:
    documented_elsewhere = {"id", "task_types"}

    assert public(kind) - documented_elsewhere <= WORDS


def test_every_option_and_every_field_is_documented() -> None:
    internal = {"extra"}

    assert set(SubmitOptions.__annotations__) <= WORDS
    assert {each.name for each in fields(Task)} - internal <= WORDS


@pytest.mark.parametrize("name", ["CancelReport", "ChangeReport", "PruneReport", "SweepReport"])
def test_the_row_of_a_report_has_all_its_fields(name: str) -> None:
    (row,) = re.findall(rf"^\| `{name}` \| (.*)", API, re.MULTILINE)

    assert set(re.findall(r"`(\w+)`", row)) == {each.name for each in fields(getattr(buquet, name))}


def test_the_default_size_of_the_connection_pool_is_that_of_the_code() -> None:
    default = inspect.signature(S3Store).parameters["threads"].default

    assert f"connection pool. The default, {default:,}," in API


def test_the_tree_of_errors_matches_the_code() -> None:
    tree = API.partition("## Errors\n\n```text\n")[2].partition("```")[0]
    rows = re.findall(r"^([│├└─ ]*)((?:[A-Z]\w+(?:, )?)+)", tree, re.MULTILINE)
    exported = {name for name in buquet.__all__ if hasattr(errors, name)}
    shown, parents = set(), [BaseException]

    for indent, names in rows:
        del parents[len(indent) // 4 + 1 :]
        classes = [getattr(errors, name) for name in names.split(", ")]
        assert all(issubclass(each, parents[-1]) for each in classes), names
        shown.update(names.split(", "))
        parents.append(classes[0])

    assert shown == exported


def test_the_changelog_ends_at_this_version() -> None:
    text = (ROOT / "CHANGELOG.md").read_text("utf-8")
    headings = re.findall(r"^## \[(.+?)\]", text, re.MULTILINE)

    assert headings[0] == "Unreleased"
    assert headings[1] == buquet.__version__


def words_in_annotations(value):
    text = str(getattr(value, "__annotations__", ""))
    # Python 3.14 also shows the class that has declared an inherited key.
    return re.findall(r"\w+", re.sub(r"owner=<class '[\w.]+'>", "", text))


def test_the_types_in_public_signatures_are_exported():
    schedules = type(buquet.connect("memory:").schedules)
    kinds = [Queue, Worker, TaskContext, buquet.Registry, buquet.TaskFunction, schedules]
    members = [vars(kind)[name] for kind in kinds for name in public(kind)]
    values = [getattr(buquet, name) for name in buquet.__all__]
    named = {
        word
        for each in (*members, *values)
        for word in words_in_annotations(each)
        if inspect.isclass(found := getattr(inspect.getmodule(each), word, None))
        and found.__module__.startswith("buquet.")
    }

    assert named - set(buquet.__all__) == set()


def test_the_manual_explains_each_reason_for_an_expiry() -> None:
    page = (ROOT / "docs" / "deadlines.md").read_text("utf-8")
    table = page.partition("## Why a task expired")[2].partition("\n## ")[0]
    explained = re.findall(r"^\| `(.+?)(?: … expired)?` \|", table, re.MULTILINE)

    assert set(explained) == {text for name, text in vars(expiry_reasons).items() if name.isupper()}
