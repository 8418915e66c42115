"""Run a script in a new interpreter."""

import subprocess
import sys
from pathlib import Path


def python(folder: Path, command: str, code: int = 0) -> str:
    ran = subprocess.run(
        [sys.executable, *command.split()],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ran.returncode == code, ran.stderr
    return ran.stdout + ran.stderr
