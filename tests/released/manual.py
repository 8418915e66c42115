"""Reduces a surface to what the manual and the API reference of its release show."""

import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree as ET


def read_reference(release_folder):
    """Build the reference. Return its dotted names, each with whether it shows parameters."""
    with TemporaryDirectory() as output:
        subprocess.run(
            [sys.executable, "-m", "sphinx", "-Q", "-b", "xml", "-c", "docs", ".", output],
            cwd=release_folder,
            env=os.environ | {"PYTHONPATH": str(release_folder)},
            check=True,
        )
        return {
            f"{entry.get('module')}.{entry.get('fullname')}": (
                entry.find("desc_parameterlist") is not None
            )
            for page in Path(output).glob("docs/reference/*.xml")
            for entry in ET.parse(page).iter("desc_signature")
        }


class Manual:
    """The manual and the reference in a folder that has a release's `buquet` and `docs`."""

    def __init__(self, folder):
        self.reference = read_reference(folder)
        pages = (page for page in folder.glob("docs/*.md") if "upgrading" not in page.name)
        overview = folder.glob("docs/reference/*.md")
        self._text = "\n".join(page.read_text() for page in (*pages, *overview))
        source = "\n".join(page.read_text() for page in folder.glob("docs/reference/*.rst"))
        lists = re.findall(r":exclude-members: ((?:\w+,\s+)*\w+)", source)
        self._excluded_members = set(re.findall(r"\w+", " ".join(lists)))

    def shows(self, path):
        """Return whether users are told of a name, such as `buquet.Queue.submit`."""
        if path in self.reference or self._matches(rf"\b{re.escape(path)}\b"):
            return True
        parent, _, name = path.rpartition(".")
        owner = parent.rpartition(".")[2]
        if self._matches(rf"(from {re.escape(parent)} import .*|{re.escape(parent)}:)\b{name}\b"):
            return True
        is_member = parent in self.reference or owner == "@task"
        if not is_member or name in self._excluded_members:
            return False
        if name == "__init__":
            return self.reference[parent] or self._matches(rf"\b{owner}\(")
        return name.startswith("__") or self._matches(rf"[.`]{name}\b")

    def _matches(self, pattern):
        return re.search(pattern, self._text) is not None


def documented_part(surface, folder):
    """Return a surface without the Python names that aren't for users."""
    manual = Manual(folder)
    if missing := manual.reference.keys() - surface["python"].keys():
        raise SystemExit(f"record_surface.py misses these names of the reference: {missing}")
    python = {path: fact for path, fact in surface["python"].items() if manual.shows(path)}
    return surface | {"python": python}
