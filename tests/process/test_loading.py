"""How `buquet worker module:name` answers a module that it can't use."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from buquet.errors import ConfigurationError
from buquet.process.loading import load_worker

Refusal = Callable[..., str]


@pytest.fixture
def refusal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Refusal]:
    """Write the module `shop`, have its worker loaded, and return what is told."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load(code: str, name: str = "worker") -> str:
        (tmp_path / "shop.py").write_text(code)
        with pytest.raises(ConfigurationError) as refused:
            load_worker(f"shop:{name}")
        return str(refused.value)

    yield load
    sys.modules.pop("shop", None)


@pytest.mark.parametrize("call", ["worker.run()", "worker.run(burst=True)"])
def test_a_module_that_runs_its_worker_when_it_is_imported_is_refused(
    refusal: Refusal, call: str
) -> None:
    code = "from buquet import Worker, connect\nworker = Worker(connect('memory:'))\n"

    told = refusal(f"{code}worker.task('a')(lambda input: None)\n{call}\n")

    assert told.startswith("Module 'shop' runs its worker while it is imported")
    assert "if __name__ == '__main__':" in told


def test_a_module_that_exits_when_it_is_imported_is_named(refusal: Refusal) -> None:
    told = refusal("import sys\nsys.exit('no settings')\n")

    assert told.startswith("Importing 'shop' failed with SystemExit: no settings (")


def test_an_error_in_a_library_is_reported_with_the_line_that_called_it(refusal: Refusal) -> None:
    assert "shop.py:2). Fix that first" in refusal("import os\nos.environ['NOT_SET']\n")


@pytest.mark.parametrize(
    ("code", "name", "advice"),
    [
        ("from buquet import Registry\njobs = Registry()", "jobs", "Worker(connect(), jobs)."),
        ("def make_worker(): ...", "make_worker", "Worker(connect())."),
    ],
)
def test_module_without_worker_gets_a_setup_hint(
    refusal: Refusal, code: str, name: str, advice: str
) -> None:
    assert refusal(code, name).endswith(f"Create one: worker = {advice}")


@pytest.mark.parametrize("name", ["queue", "time"])
def test_file_shadowing_stdlib_module_gets_a_rename_hint(refusal: Refusal, name: str) -> None:
    Path(f"{name}.py").write_text("worker = ...")

    with pytest.raises(ConfigurationError, match=f"shadows .*/{name}.py'. Rename your file"):
        load_worker(f"{name}:worker")


@pytest.mark.parametrize("fault", ["open.shut", "1 / 0"])
def test_error_while_creating_worker_is_reported_with_its_line(
    refusal: Refusal, fault: str
) -> None:
    told = refusal(f"def __getattr__(name):\n    if name == 'worker':\n        {fault}\n")

    assert told.startswith("Importing 'shop' failed with ")
    assert "shop.py:3). Fix that first" in told
