"""Run the manual's examples."""

import os
import subprocess
import sys
from pathlib import Path

from tests.docs.reading import ROOT, blocks


def run_block(page, part, folder):
    """Run the one `sh` block of a page that contains `part`."""
    (commands,) = [each for each in blocks(page, "sh") if part in each]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    ours = {"PATH": path, "PYTHONPATH": str(ROOT), "BUQUET_URL": "sqlite:///queue.db"}
    run = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", commands],
        cwd=folder,
        env=os.environ | ours,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert run.returncode == 0, run.stderr
    return run.stdout
