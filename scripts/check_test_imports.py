"""Report imports of test files and conftest files. `make lint` runs this.

Such an import makes one file's tests depend on another's, so neither can move on its own.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

TEST_MODULE = re.compile(r"tests\.(\w+\.)*?(test_\w+|conftest)\b")


def imported_names(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line and dotted name of each import. Ruff already forbids relative imports."""
    for node in ast.walk(ast.parse(path.read_bytes(), path)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)


def main(directories: list[str]) -> int:
    paths = sorted(path for directory in directories for path in Path(directory).rglob("*.py"))
    status = 0
    for path in paths:
        for line, name in imported_names(path):
            if match := TEST_MODULE.match(name):
                print(f"{path}:{line}: imports {match[0]}. Move shared code to a helper module.")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
