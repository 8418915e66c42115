import json
import tempfile
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from rich.cells import cell_len

from buquet.cli.commands import demo
from buquet.cli.commands.demo import SCENES, Scene
from tests.cli.terminal import on_terminal, without_colours

Cli = Callable[..., Any]


@pytest.fixture
def short(monkeypatch: pytest.MonkeyPatch) -> list[Scene]:
    """Cut the demo down to the scenes that wait for nothing, and a report that is due soon."""
    wanted = {"send_email", "broken", "stale_news", "upload"}
    kept = [scene for scene in SCENES if scene.task_type in wanted]
    (report,) = (scene for scene in SCENES if scene.task_type == "report")
    kept.append(evolve(report, options={"delay": timedelta(seconds=0.3)}))
    monkeypatch.setattr(demo, "SCENES", kept)
    return kept


@pytest.mark.long
def test_demo_shows_every_scene_within_80_columns_and_logs_nothing(
    environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    environment["PATH"] = "/bin"  # as after `make demo`: the command is in .venv only

    shown = without_colours(on_terminal(environment, "demo"))

    assert [scene for scene in SCENES if scene.caption not in shown] == []
    assert "500 thumbnail" in shown
    assert "buquet is " in shown
    assert max(cell_len(line) for line in shown.splitlines()) <= 80
    assert caplog.text == ""


def test_in_a_pipe_the_demo_prints_plain_lines_and_leaves_nothing_behind(
    cli: Cli, short: list[Scene], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    result = cli("demo")

    assert (result.exit_code, result.stderr) == (0, "")
    assert "\x1b" not in result.stdout
    for scene in short:
        assert f"{scene.caption}: " in result.stdout
    assert "$ buquet list --status expired" in result.stdout
    assert "Version 3: expired (expired_at: " in result.stdout
    assert list(tmp_path.iterdir()) == []


def test_the_demo_says_the_same_in_json(cli: Cli, short: list[Scene]) -> None:
    told = json.loads(cli("demo", "--json").stdout)

    assert told["tasks"] == {scene.task_type: {scene.final_status: scene.count} for scene in short}
    assert len(told["expired"]) == 2
