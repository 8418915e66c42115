"""The tutorial works as it is written, with real processes."""

from pathlib import Path

import pytest

from tests.docs.reading import ROOT, blocks, blocks_in
from tests.docs.terminals import Terminals
from tests.support.s3_servers import free_ports

PAGE = ROOT / "docs" / "tutorial.md"
FOLDER = "/tmp/tutorial"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with the files that the page says to save."""
    # Otherwise the worker would find the lock file that a failed run has left for the same URL.
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    for code in blocks(PAGE, "python"):
        (tmp_path / code.partition("\n")[0].removeprefix("# ")).write_text(code)
    return tmp_path.resolve()


def parts() -> list[str]:
    """The setup for SQLite, the steps for either store, and the setup for moto."""
    on_sqlite, steps = PAGE.read_text("utf-8").split("\n## Run a task\n")
    _, on_moto = (
        (ROOT / "docs" / "s3.md").read_text("utf-8").split("\n## Trying S3 on your machine\n")
    )
    return [on_sqlite, steps, on_moto.partition("\n## ")[0]]


def follow(text: str, folder: Path) -> None:
    consoles = blocks_in(text.replace(FOLDER, str(folder)), "console")
    assert any("buquet list --status expired" in each for each in consoles)
    with Terminals(folder) as terminals:
        for block in consoles:
            terminals.play(block)


@pytest.mark.long
def test_commands_print_the_documented_output_on_sqlite(folder: Path) -> None:
    on_sqlite, steps, _ = parts()

    follow(on_sqlite + steps, folder)

    assert (folder / "queue.db").exists()


@pytest.mark.long
def test_commands_print_the_documented_output_on_moto(folder: Path) -> None:
    on_sqlite, steps, on_moto = parts()
    (port,) = free_ports(1)
    on_moto = on_moto.replace("9000", str(port))
    steps = steps.replace(f"sqlite:///{FOLDER}/queue.db", "s3://tutorial")

    follow(on_sqlite + on_moto + steps, folder)

    assert not (folder / "queue.db").exists()
