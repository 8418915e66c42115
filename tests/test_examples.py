"""Every example runs, and prints what it says it prints."""

import logging
import runpy
from pathlib import Path
from unittest.mock import patch

import pytest

EXAMPLES = sorted((Path(__file__).parents[1] / "examples").glob("*.py"))


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_an_example_prints_what_it_says_and_leaves_stderr_alone(
    path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    _, _, expected = path.read_text().partition("\n# Output:\n")

    with patch.object(logging.root, "handlers", []):  # as in a script, warnings go to stderr
        runpy.run_path(str(path), run_name="__main__")

    assert expected != ""
    assert capfd.readouterr() == (expected.replace("# ", "", 1).replace("\n# ", "\n"), "")


def test_there_are_examples() -> None:
    assert len(EXAMPLES) >= 8
