"""The public API as a type checker sees it."""

import json
import re
import subprocess
import sys
from pathlib import Path

from tests.typed import consumer, mistakes


def test_a_typed_application_runs() -> None:
    assert consumer.main() == [
        "Hello, ann@example.org, attempt 1",
        "3",
        "7",
        "5",
        "Hello, bob, attempt 1",
    ]


def wrong() -> set[tuple[str, int, str]]:
    """The mistakes: in which module, on which line, and what mypy calls them."""
    lines = Path(mistakes.__file__).read_text().splitlines()
    return {
        ("mistakes", number, match[1])
        for number, line in enumerate(lines, start=1)
        if (match := re.search(r"# wrong: (.*)", line))
    }


def test_a_type_checker_finds_each_mistake_and_nothing_else() -> None:
    modules = [f"--module={module.__name__}" for module in (consumer, mistakes)]
    cache = Path(__file__).parents[2] / ".mypy_cache" / "typed"  # other options would void it
    options = ["--config-file=", "--strict", "--follow-imports=silent", f"--cache-dir={cache}"]
    # In this process, mypy would raise the recursion limit for all later tests.
    command = [sys.executable, "-m", "mypy", *options, *modules]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    reported = re.findall(r"(\w+)\.py:(\d+): error: .*\[(.*)\]", run.stdout)

    assert not run.stderr
    assert {(name, int(number), code) for name, number, code in reported} == wrong()


def test_pyright_finds_the_same_mistakes() -> None:
    options = ["--outputjson", "--pythonpath", sys.executable, str(Path(consumer.__file__).parent)]
    command = [sys.executable, "-m", "pyright", *options]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    reported = json.loads(run.stdout)["generalDiagnostics"]

    found = {(Path(each["file"]).stem, each["range"]["start"]["line"] + 1) for each in reported}
    assert found == {(name, number) for name, number, _ in wrong()}
