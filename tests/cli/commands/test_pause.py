"""`buquet pause --duration`, and how each command tells of the end of a pause."""

import json
from datetime import datetime, timedelta

import pytest

from buquet.core import texts
from tests.cli.terminal import on_terminal, without_colours


@pytest.mark.parametrize(
    ("arguments", "names"),
    [(["mail"], ["mail"]), ([], ["*"]), (["--queue-name", "a,b"], ["queue a", "queue b"])],
)
def test_pause_stores_and_prints_its_end_time(cli, queue, arguments, names):
    result = cli("pause", *arguments, "--duration", "1h30m", "--json")

    paused = queue.paused()
    printed = json.loads(result.stdout)["paused_until"]
    assert {each.until - each.since for each in paused.values()} == {timedelta(minutes=90)}
    assert {name: datetime.fromisoformat(end) for name, end in printed.items()} == {
        name: paused[name].until for name in names
    }


@pytest.mark.parametrize(("first", "told"), [(7200, "(in 2h)"), (None, "without an end")])
def test_the_command_says_if_a_longer_pause_stays(cli, queue, first, told):
    queue.pause("mail", duration=first)
    before = queue.paused()

    result = cli("pause", "mail", "--duration", "5m")

    assert (result.exit_code, queue.paused()) == (0, before)
    assert told in result.stderr


@pytest.mark.parametrize("duration", ["-5", "-5m", "0", "soon", "", "5 minutes", "9999999w"])
def test_a_negative_or_malformed_duration_is_refused(cli, queue, duration):
    result = cli("pause", "mail", f"--duration={duration}")

    assert (result.exit_code, queue.paused()) == (2, {})
    assert "duration" in result.stderr


@pytest.mark.parametrize("view", ["stats", "stats --json", "workers", "doctor", "status", "copy"])
@pytest.mark.parametrize("is_piped", [True, False], ids=["pipe", "terminal"])
def test_each_view_says_when_a_pause_ends(cli, queue, url, environment, tmp_path, view, is_piped):
    task = queue.submit("mail")
    queue.pause("mail", duration=600)
    more = {"status": [task.id], "copy": [url, f"sqlite:///{tmp_path}/backup.db"]}
    arguments = [*view.split(), *more.get(view, [])]

    shown = cli(*arguments).output if is_piped else on_terminal(environment, *arguments)

    assert texts.absolute(queue.paused()["mail"].until).removesuffix("Z") in without_colours(shown)


def test_type_pause_that_outlasts_global_pause_is_also_shown(cli, queue):
    queue.pause(duration=60)
    queue.pause("mail")

    notice = " ".join(cli("workers").stderr.split())

    assert "Paused: mail, everything until " in notice
    assert "Workers skip these tasks until their pause ends, or you run `buquet resume`." in notice


def test_very_short_pause_is_not_reported_as_indefinite(cli):
    assert "without an end" not in cli("pause", "mail", "--duration", "0.000001").stderr
