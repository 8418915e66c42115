"""The copy for Python 3.14, on which Windows and free-threaded Python are tested."""

import re
import shutil
import subprocess
import sys

import pytest

from scripts.python314.rewrite import REPO, RUNTIME, copy_tree, rewrite

NEW_SYNTAX = re.compile(r"^lazy |\*each for", re.MULTILINE)

PROGRAMS = {
    "deferred": """
import sys
lazy import colorsys
print("colorsys" in sys.modules, "colorsys" in sys.lazy_modules)
print(colorsys.ONE_THIRD, "colorsys" in sys.modules)
""",
    "missing": """
lazy import no_such_module
try:
    no_such_module
except ModuleNotFoundError as error:
    print(error.name)
""",
    "dotted": """
lazy import xml.dom
lazy import xml.sax as sax
lazy from wsgiref import util
print(xml.dom.__name__, sax.__name__, util.__name__)
""",
    "shadowed": """
lazy from fractions import Fraction
print((lambda Fraction: Fraction)(1), Fraction(1, 2))
""",
    "from outside": """
import types
lazy from fractions import Fraction
import __main__
print(type(vars(__main__)["Fraction"]) is types.LazyImportType, __main__.Fraction)
""",
    "pattern": """
lazy from builtins import int as Number
match 1:
    case Number():
        print("matched")
""",
    "unpacking": """
print([*each for each in ([1], [2, 3])], {**each for each in ({1: 2}, {3: 4})})
""",
    "builtins": """
import _python315
print(sentinel("UNSET"), frozendict(a=1) | {"b": 2}, {frozendict(): 1})
""",
}


def output_of(program, folder):
    return subprocess.check_output([sys.executable, "-c", program], cwd=folder, text=True)


@pytest.mark.parametrize("name", PROGRAMS)
def test_rewritten_program_prints_what_the_original_does(name, tmp_path):
    runtime = tmp_path / f"{RUNTIME}.py"
    runtime.touch()
    expected = output_of(PROGRAMS[name], tmp_path)
    shutil.copy(REPO / "scripts/python314/runtime.py", runtime)

    rewritten = rewrite(PROGRAMS[name])

    assert not NEW_SYNTAX.search(rewritten)
    assert output_of(rewritten, tmp_path) == expected


@pytest.mark.heavy
def test_whole_tree_can_be_rewritten_and_runs_a_task(tmp_path):
    copy_tree(tmp_path / "tree")
    program = f"""
import sys, buquet
worker = buquet.Worker(buquet.connect("memory:"))
worker.task("upper")(lambda text: text.upper())
task = worker.queue.submit("upper", "a")
worker.run(burst=True)
print(worker.queue.get(task.id).output, {RUNTIME!r} in sys.modules)
"""

    assert output_of(program, tmp_path / "tree") == "A True\n"


def test_folder_that_is_not_a_copy_is_refused(tmp_path):
    (tmp_path / "precious").touch()

    with pytest.raises(FileExistsError):
        copy_tree(tmp_path)

    assert (tmp_path / "precious").exists()
