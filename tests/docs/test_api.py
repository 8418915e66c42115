"""The public names are complete, sorted and documented."""

import ast
import inspect
import re
from annotationlib import Format, get_annotations
from functools import cache
from itertools import pairwise
from pkgutil import resolve_name
from types import ModuleType

import pytest
from attrs import fields

import buquet
import buquet.store
import buquet.testing
from buquet import Queue, Task, TaskContext, Worker, errors
from buquet.core import expiry_reasons
from buquet.handlers.options import CommonOptions, Deadline, InheritedOptions, SubmitOptions
from buquet.store.s3 import S3Store
from tests.docs.reading import ROOT, prose

OVERVIEW = ROOT / "docs" / "reference" / "index.md"
API = OVERVIEW.read_text("utf-8")
SOURCES = "\n".join(path.read_text("utf-8") for path in ROOT.glob("docs/reference/*.rst"))
REFERENCE = dict(re.findall(r"^\.\. auto\w+:: (\w+).*\n((?: .*\n)*)", SOURCES, re.MULTILINE))
"""The autodoc options of each name in the reference. test_site.py checks the built pages."""

SIGNATURE = re.compile(r"`([\w.]+)\(([^`]*)\)`")
OWNERS_BY_HEADING = {
    "Queue": ["buquet.Queue"],
    "Registry and TaskFunction": ["buquet.TaskFunction"],
    "Schedules": ["buquet.Schedules"],
    "Task": ["buquet.Task"],
    "Worker and TaskContext": ["buquet.Worker", "buquet.TaskContext"],
    "Stats and WorkerRecord": ["buquet.Queue"],
    "Django": ["buquet.contrib.django"],
    "Flask": [
        "buquet.contrib.flask.Buquet",
        "buquet.contrib.flask",
        "buquet.contrib.sqlalchemy",
        "buquet.contrib.sqlalchemy.Outbox",
    ],
}
"""Where to look up the functions in each section of the overview, apart from `buquet` itself."""


@cache
def described(kind: type) -> set[str]:
    """The methods and fields that have a docstring in the body of a class."""
    names = set()
    for node, following in pairwise([*ast.parse(inspect.getsource(kind)).body[0].body, None]):
        match node, following:
            case ast.FunctionDef(name), _ if ast.get_docstring(node):
                names.add(name)
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str())):
                names.add(name)
    return names


def in_reference(kind: type) -> set[str]:
    """The members of a class that the reference describes."""
    options = REFERENCE[kind.__name__]
    assert ":members:\n" in options
    return described(kind) - set(re.findall(r"\w+", options.partition(":exclude-members:")[2]))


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


@pytest.mark.parametrize(
    "name", sorted({*buquet.__all__, *buquet.store.__all__, *buquet.testing.__all__})
)
def test_every_public_name_is_documented(name: str) -> None:
    assert name in REFERENCE


@pytest.mark.parametrize("kind", [Queue, Worker, TaskContext], ids=lambda kind: kind.__name__)
def test_every_public_method_is_documented(kind: type) -> None:
    assert public(kind) <= in_reference(kind)


def test_every_option_and_every_field_is_documented() -> None:
    internal = {"extra"}
    options = set(SubmitOptions.__annotations__)
    inherited = described(CommonOptions) | described(Deadline) | described(InheritedOptions)

    assert options <= in_reference(SubmitOptions) | inherited
    assert options <= set(re.findall(r"`(\w+)`", API))
    assert {each.name for each in fields(Task)} - internal <= in_reference(Task)


@pytest.mark.parametrize("name", [name for name in buquet.__all__ if name.endswith("Report")])
def test_the_row_of_a_report_has_all_its_fields(name: str) -> None:
    report = getattr(buquet, name)

    assert in_reference(report) == {each.name for each in fields(report)}


def test_the_default_size_of_the_connection_pool_is_that_of_the_code() -> None:
    default = inspect.signature(S3Store).parameters["threads"].default

    assert "S3Store" in REFERENCE
    assert f"connection pool. The default, {default:,}," in " ".join(S3Store.__doc__.split())


def signatures_in_overview() -> list[tuple[str, str, str]]:
    """The heading, function name and parameters of each signature in the overview."""
    return [
        (section.partition("\n")[0], name.removeprefix("queue."), parameters)
        for section in prose(OVERVIEW).split("\n## ")[1:]
        for name, parameters in SIGNATURE.findall(section)
    ]


def find_function(heading: str, name: str):
    if "." in name:
        return resolve_name(name)
    owners = map(resolve_name, [*OWNERS_BY_HEADING.get(heading, []), "buquet"])
    return next(getattr(owner, name) for owner in owners if hasattr(owner, name))


def parameters_of(function) -> list[inspect.Parameter]:
    found = inspect.signature(function, annotation_format=Format.STRING).parameters.values()
    return [each.replace(annotation=each.empty) for each in found if each.name != "self"]


@pytest.mark.parametrize(("heading", "name", "parameters"), signatures_in_overview())
def test_signatures_in_the_overview_match_the_code(heading, name, parameters) -> None:
    actual = parameters_of(find_function(heading, name))
    shown = parameters_of(eval(f"lambda {parameters.removesuffix('…')}: None"))
    omitted = actual[len(shown) :]

    assert shown == actual[: len(shown)]
    assert bool(omitted) == parameters.endswith("…")
    inspect.Signature(omitted).bind()  # raises if an omitted parameter is required


def test_the_overview_has_signatures_for_each_part_of_the_api() -> None:
    assert {heading for heading, _, _ in signatures_in_overview()} >= set(OWNERS_BY_HEADING)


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
    annotations = get_annotations(value, format=Format.STRING) if callable(value) else {}
    return re.findall(r"\w+", " ".join(annotations.values()))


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
    page = (ROOT / "docs" / "troubleshooting.md").read_text("utf-8")
    table = page.partition("## A task expired")[2].partition("\n## ")[0]
    explained = re.findall(r"^\| `(.+?)(?: …(?: expired)?)?` \|", table, re.MULTILINE)

    assert set(explained) == {text for name, text in vars(expiry_reasons).items() if name.isupper()}
