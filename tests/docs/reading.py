"""The project's documents, and the code, links and headings in them."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
DOCUMENTS = sorted(
    path
    for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/*.md"))
    if path.parent != ROOT or path.name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md")
)

_FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
_SHOWN = re.compile(r"# -> (.*)$", re.MULTILINE)


def name_of(path: Path) -> str:
    """The name of a document in test reports."""
    return path.relative_to(ROOT).as_posix()


def blocks(path: Path, language: str) -> list[str]:
    """The fenced blocks of a language in a document, in order."""
    return blocks_in(path.read_text("utf-8"), language)


def blocks_in(text: str, language: str) -> list[str]:
    """The fenced blocks of a language in a part of a document, in order."""
    return [body for kind, body in _FENCED.findall(text) if kind == language]


def blocks_under(path: Path, title: str, language: str) -> list[str]:
    """The blocks of a language between a heading and the next, of any level."""
    parts = re.split(r"\n##+ ", path.read_text("utf-8"))
    [section] = [text for text in parts if text.startswith(f"{title}\n")]
    return blocks_in(section, language)


def python_under(path: Path, title: str) -> list[str]:
    """The Python blocks between a heading and the next, of any level."""
    return blocks_under(path, title, "python")


def languages(path: Path) -> set[str]:
    """The languages of the fenced blocks in a document; "" for those that name none."""
    return {kind for kind, _ in _FENCED.findall(path.read_text("utf-8"))}


def shown(code: str) -> list[str]:
    """The lines that the code says it prints: `print(x)  # -> line`."""
    return _SHOWN.findall(code)


def prose(path: Path) -> str:
    """A document without its fenced blocks."""
    return _FENCED.sub("", path.read_text("utf-8"))


def links(path: Path) -> list[str]:
    """The targets of a document's links within the project."""
    return [each for each in _LINK.findall(prose(path)) if "://" not in each]


def anchors(path: Path) -> set[str]:
    """The anchors of a document: what a link can have after its `#`."""
    plain = (re.sub(r"[^\w\- ]", "", each.lower()) for each in _HEADING.findall(prose(path)))
    return {each.strip().replace(" ", "-") for each in plain}


DJANGO_TABLE = [
    code for code in blocks(ROOT / "docs/recipes.md", "python") if code.startswith("# shop/")
]
"""The recipe that needs a Django project, which `test_django_table.py` builds for it."""
