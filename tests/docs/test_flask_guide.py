"""The examples of the page on Flask also run if every import is lazy."""

import os
import re
import subprocess
import sys

import pytest

from tests.docs.reading import ROOT, blocks, shown

PAGE = ROOT / "docs" / "flask.md"


@pytest.mark.long
def test_examples_run_with_the_documented_filter_for_sqlalchemy(tmp_path):
    edge_cases = (ROOT / "docs" / "edge-cases.md").read_text("utf-8")
    [set_filter] = re.findall(r"`(sys\.set_lazy_imports_filter.*)`", edge_cases)
    code = "\n".join(["import sys", set_filter, *blocks(PAGE, "python")])
    (tmp_path / "shop.py").write_text(code)

    run = subprocess.run(
        [sys.executable, "shop.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHON_LAZY_IMPORTS": "all"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert run.returncode == 0, run.stderr
    assert run.stdout.splitlines() == shown(code)
