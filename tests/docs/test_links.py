"""No link in the documents or the code is dead, and every document can be reached."""

import re
from pathlib import Path

import pytest

from tests.docs.reading import DOCUMENTS, ROOT, anchors, links, name_of, prose


@pytest.mark.parametrize("path", DOCUMENTS, ids=name_of)
def test_every_link_within_the_project_has_a_target(path: Path) -> None:
    dead = []
    for link in links(path):
        name, _, anchor = link.partition("#")
        target = (path.parent / name).resolve() if name else path
        is_inside = target.exists() and target.is_relative_to(ROOT)
        if not is_inside or (anchor and anchor not in anchors(target)):
            dead.append(link)

    assert dead == []


def test_every_document_can_be_reached_from_the_readme() -> None:
    seen: set[Path] = set()
    waiting = [ROOT / "README.md"]
    while waiting:
        path = waiting.pop()
        if path not in seen and path.suffix == ".md":
            seen.add(path)
            waiting += [(path.parent / link.partition("#")[0]).resolve() for link in links(path)]

    assert set(DOCUMENTS) <= seen


PAGE_IN_CODE = re.compile(r"\b(docs/[\w/-]+\.(?:md|rst))(?:#([\w-]+))?")
SECTION_IN_CODE = re.compile(r'"([^"]+)" in the manual')
SOURCE_SUFFIXES = {".py", ".html", ".js", ".json", ".toml", ".yaml", ".yml"}


def sources(*folders: str) -> dict[str, str]:
    """The text of the code, templates and settings in some folders, by the file's name."""
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*"))
    return {
        name_of(path): path.read_text("utf-8") for path in paths if path.suffix in SOURCE_SUFFIXES
    }


def test_pages_that_messages_and_docstrings_name_exist() -> None:
    named = [
        (name, page, anchor)
        for name, text in sources("buquet", "examples", "scripts").items()
        for page, anchor in PAGE_IN_CODE.findall(text)
    ]

    dead = [
        (name, page, anchor)
        for name, page, anchor in named
        if not (ROOT / page).exists() or (anchor and anchor not in anchors(ROOT / page))
    ]

    assert named
    assert dead == []


def test_sections_that_messages_name_exist() -> None:
    manual = "\n".join(prose(path) for path in ROOT.glob("docs/*.md"))
    named = {
        title for text in sources("buquet").values() for title in SECTION_IN_CODE.findall(text)
    }

    assert named
    assert {title for title in named if f"# {title}\n" not in manual} == set()
