"""What a supervisor does about what happens; with real processes: tests/integration."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from queue import Empty
from unittest import mock

import pytest

from buquet.process.exits import BURST_LEFT_TASKS, RESTART_REQUESTED
from buquet.process.lifeline import KEEPALIVE_MESSAGE, Lifeline
from buquet.process.service import Service
from buquet.process.supervisor import (
    MAX_POLLS_WITHOUT_MESSAGE,
    POLL_SECONDS,
    STABLE_UPTIME_SECONDS,
    SupervisedProcess,
    Supervisor,
    describe_exit,
)
from buquet.testing import FakeClock
from buquet.worker.liveness.health import HealthFile, copy_oldest_mtime, process_health_file


def supervisor(**given: object) -> tuple[Supervisor, SupervisedProcess]:
    """A supervisor with a slot whose process has just been started."""
    made = Supervisor(Service(target="", processes=1, **given), lambda _: {}, FakeClock())  # type: ignore[arg-type]
    (slot,) = made._slots
    slot.start_at, slot.spawned_at = None, made.clock.monotonic()
    return made, slot


def test_restart_backoff_is_capped_and_resets_after_long_uptime() -> None:
    slot, now = SupervisedProcess(1), 1000.0
    delays = []
    for _ in range(9):
        slot.spawned_at = now
        delays.append(slot.schedule_restart(now + 1))

    slot.spawned_at = now

    assert delays == [0.5, 1, 2, 4, 8, 16, 30, 30, 30]
    assert slot.schedule_restart(now + STABLE_UPTIME_SECONDS) == 0.5


@pytest.mark.parametrize(
    ("given", "code", "delay"),
    [
        ({}, 1, 0.5),
        ({}, -signal.SIGSEGV, 0.5),
        ({}, 0, 0.5),
        ({}, 5, 0.5),
        ({}, RESTART_REQUESTED, 0),
        ({"burst": True}, RESTART_REQUESTED, 0),
        ({"burst": True}, 1, 0.5),
        ({"reload": True}, 2, 0.5),
    ],
)
def test_a_process_that_ended_is_replaced(given: dict[str, bool], code: int, delay: float) -> None:
    made, slot = supervisor(**given)
    slot.announced_exit_code = code

    made._on_exit(slot, code)

    assert slot.start_at == made.clock.monotonic() + delay


@pytest.mark.parametrize(
    ("given", "code", "exit_code"),
    [({}, 2, 2), ({"burst": True}, 0, 0), ({"burst": True}, 5, 5)],
)
def test_process_is_not_replaced_after_burst_or_usage_error(
    given: dict[str, bool], code: int, exit_code: int
) -> None:
    made, slot = supervisor(**given)
    slot.announced_exit_code = code

    made._on_exit(slot, code)

    assert slot.is_finished
    assert made.run() == exit_code


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_finished_process_that_is_killed_while_it_exits_has_not_crashed(is_stopping):
    made, slot = supervisor(burst=True)
    if is_stopping:
        made._on_stop(1)
    slot.announced_exit_code = 0

    made._on_exit(slot, -signal.SIGKILL)

    assert slot.is_finished
    assert made.run() == 0


@pytest.mark.parametrize(
    ("code", "exit_code"), [(0, 0), (-15, 0), (130, 0), (RESTART_REQUESTED, 0), (1, 1), (-9, 1)]
)
def test_exit_code_shows_whether_all_processes_exited_cleanly(code: int, exit_code: int) -> None:
    made, slot = supervisor()
    made._on_stop(1)

    made._on_exit(slot, code)

    assert made.run() == exit_code


@pytest.mark.parametrize("code", [0, 2, 5, RESTART_REQUESTED])
@pytest.mark.parametrize("given", [{}, {"burst": True}], ids=str)
def test_unannounced_exit_code_is_treated_as_a_crash(given: dict[str, bool], code: int) -> None:
    made, slot = supervisor(**given)

    made._on_exit(slot, code)

    assert slot.start_at == made.clock.monotonic() + 0.5


@pytest.mark.parametrize(
    ("uptime", "announced", "delay"), [(6, None, 0.5), (1, None, 8), (6, 1, 8)]
)
def test_crash_of_a_working_process_resets_the_backoff(uptime, announced, delay):
    made, slot = supervisor()
    made._has_had_message = True
    slot.failures = 4
    slot.announced_exit_code = announced
    made.clock.advance(seconds=uptime)

    made._on_exit(slot, 1)

    assert slot.start_at == made.clock.monotonic() + delay


def test_a_burst_in_which_a_process_died_says_that_tasks_may_be_left() -> None:
    made, slot = supervisor(burst=True)
    made._on_exit(slot, -signal.SIGKILL)
    slot.start_at, slot.announced_exit_code = None, 0  # its successor has been started

    made._on_exit(slot, 0)

    assert made.run() == BURST_LEFT_TASKS


def test_timed_out_burst_still_reports_remaining_tasks() -> None:
    made, slot = supervisor(burst=True, settings={"max_time": timedelta(seconds=0.1)})
    made._on_stop(1)

    made._on_exit(slot, BURST_LEFT_TASKS)

    assert made.run() == BURST_LEFT_TASKS


def test_no_process_is_replaced_once_the_time_is_up() -> None:
    made, slot = supervisor(settings={"max_time": timedelta(seconds=0.1)})
    made._on_exit(slot, -signal.SIGKILL)
    made.clock.sleep(0.1)

    assert made.run() == 0
    assert not made.counters["started"]


@contextmanager
def stubborn(slot: SupervisedProcess) -> Iterator[Lifeline]:
    """Fill a slot with a process that does not end; yield its end of the lifeline."""
    slot.lifeline, theirs = (Lifeline(end) for end in socket.socketpair())
    code = "import signal; signal.signal(15, signal.SIG_IGN); print(flush=True); input()"
    slot.process = subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    with slot.process:
        yield theirs
    slot.lifeline.close()
    theirs.close()


@pytest.mark.parametrize(
    ("words", "stops", "seconds"),
    [
        ([["grace", 30]], [1], 30 + 10 + 2),
        ([["grace", 30]], [1, 2], 5 + 2),
        ([["grace", 30]], [1, 2, 3], 0),
        ([["grace", 30], ["ending"]], [], 30 + 10 + 2),
        ([["grace", 30], ["exit", 0]], [], 5 + 2),
        ([["grace", 30], ["ending"], ["exit", 0]], [], 5 + 2),
    ],
    ids=str,
)
def test_a_process_that_does_not_end_in_time_is_killed(
    words: list[list[object]], stops: list[int], seconds: float
) -> None:
    made, slot = supervisor()
    with stubborn(slot) as theirs:
        process = slot.process
        assert process is not None
        for each in words:
            theirs.send(*each)
        made._read_messages(slot)
        for count in stops:
            made._on_stop(count)
        if seconds:
            made.clock.advance(seconds=seconds - 0.1)  # type: ignore[attr-defined]
            made._kill_if_exit_overdue(slot)
            assert process.poll() is None

        made.clock.advance(seconds=0.1)  # type: ignore[attr-defined]
        made._kill_if_exit_overdue(slot)

        assert process.wait(30) == -signal.SIGKILL


def test_a_process_that_shows_no_sign_of_life_is_killed() -> None:
    made, slot = supervisor()
    with stubborn(slot) as theirs:
        process = slot.process
        assert process is not None
        made.clock.advance(days=1)  # type: ignore[attr-defined]
        for _ in range(MAX_POLLS_WITHOUT_MESSAGE - 1):
            made._read_messages(slot)
        theirs.send(KEEPALIVE_MESSAGE)
        for _ in range(MAX_POLLS_WITHOUT_MESSAGE):
            made._read_messages(slot)
            made._kill_if_exit_overdue(slot)
        assert process.poll() is None

        made._read_messages(slot)
        made._kill_if_exit_overdue(slot)

        assert process.wait(30) == -signal.SIGKILL


@pytest.mark.skipif(not hasattr(os, "waitid"), reason="This Python has no os.waitid.")
def test_process_1_leaves_the_exit_code_of_its_own_process_unreaped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("buquet.process.supervisor._is_init_process", lambda: True)
    made, slot = supervisor()
    slot.process = subprocess.Popen(["sh", "-c", "exit 3"])
    os.waitid(os.P_PID, slot.process.pid, os.WEXITED | os.WNOWAIT)

    made._reap_orphan_processes()

    assert slot.process.wait() == 3


def test_process_exits_get_readable_descriptions() -> None:
    assert describe_exit(3) == "exited with code 3"
    assert describe_exit(-9) == "was killed by SIGKILL"
    assert describe_exit(-250) == "was killed by signal 250"


def test_a_process_that_can_not_be_started_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    made, slot = supervisor()

    def refuse(*_: object) -> None:
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(made.__class__, "_spawn", refuse)
    made._start(slot)

    assert slot.start_at == made.clock.monotonic() + 0.5


# --- health files


def test_health_file_has_mtime_of_the_stalest_process(tmp_path: Path) -> None:
    path = tmp_path / "health"
    others = [process_health_file(path, 1), process_health_file(path, 2)]
    others[0].touch()
    copy_oldest_mtime(path, others)
    assert not path.exists()

    others[1].touch()
    os.utime(others[1], (1000, 1000))
    copy_oldest_mtime(path, others)

    assert path.stat().st_mtime == 1000


def test_a_health_file_that_can_not_be_written_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = HealthFile(tmp_path / "nowhere" / "health")

    file.touch()
    file.touch()

    assert len(caplog.records) == 1
    assert "No such file" in caplog.text


@pytest.mark.long
def test_a_busy_process_keeps_its_grace_period_after_an_idle_one_has_exited() -> None:
    made = Supervisor(Service(target="", processes=2), lambda _: {}, FakeClock())
    idle, busy = made._slots
    with stubborn(busy):
        busy.grace_seconds = 3600
        made._on_stop(1)
        idle.kill_at = made.clock.monotonic()
        made._on_exit(idle, 0)
        made.clock.advance(60)

        with mock.patch.object(made, "_events") as events:
            events.get.side_effect = Empty
            made._handle_events()

    events.get.assert_called_once_with(timeout=POLL_SECONDS)  # each round counts as a second


@pytest.mark.long
def test_an_application_that_dies_in_its_import_is_started_again(tmp_path: Path) -> None:
    (tmp_path / "dies.py").write_text("import os; os._exit(1)")
    command = [sys.executable, "-m", "buquet", "worker", "dies:worker", "--processes", "1"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        line = next(each for each in process.stderr if "has pid" not in each)
        process.terminate()
        process.communicate()

    assert "another will replace it" in line


def run_due_slots(made):
    """Pretend to start the processes that are due, and return the numbers of all that run."""
    for slot in made._slots:
        if slot.start_at is not None:
            slot.start_at, slot.process = None, mock.Mock()
    return [slot.number for slot in made._slots if slot.process]


def exit_of(made, slot, code=RESTART_REQUESTED):
    slot.announced_exit_code = code
    made._on_exit(slot, code)


def lingering(**given):
    """Return a supervisor, the slot of its lingering process, and that of the successor."""
    made, slot = supervisor(**given)
    slot.process = mock.Mock()
    made._on_lingering(slot)
    assert run_due_slots(made) == [1, 2]
    return made, slot, slot.twin


@pytest.mark.parametrize("code", [RESTART_REQUESTED, -signal.SIGKILL])
def test_a_successor_is_replaced_but_a_lingering_process_is_not(code):
    made, first, second = lingering()

    exit_of(made, second, code)
    assert run_due_slots(made) == [1, 2]
    exit_of(made, first, code)
    assert run_due_slots(made) == [2]
    made._on_lingering(second)
    assert run_due_slots(made) == [1, 2]


@pytest.mark.parametrize("first_to_exit", [0, 1])
def test_second_lingering_process_is_not_replaced_until_one_exits(first_to_exit, caplog):
    made, *slots = lingering()

    made._on_lingering(slots[1])
    assert all(slot.start_at is None for slot in made._slots)
    assert "both wait" in caplog.text

    exit_of(made, slots[first_to_exit])
    assert run_due_slots(made) == [1, 2]


def test_burst_checks_for_tasks_again_after_lingering_process_exits():
    """The long task may have unblocked others, after the successor found nothing."""
    made, first, second = lingering(burst=True)

    exit_of(made, second, 0)
    assert run_due_slots(made) == [1]
    exit_of(made, first)
    assert run_due_slots(made) == [1]


def test_the_health_file_covers_a_lingering_process_until_it_exits(tmp_path):
    path = tmp_path / "health"

    def touch(number, mtime):
        process_health_file(path, number).touch()
        os.utime(process_health_file(path, number), (mtime, mtime))

    touch(1, 500)
    touch(2, 100)  # from an earlier run
    made, first, _ = lingering(settings={"health_file": path})
    assert path.stat().st_mtime == 500

    touch(2, 900)
    made._touch_health_file()
    assert path.stat().st_mtime == 500

    exit_of(made, first)
    made._touch_health_file()
    assert {file.stat().st_mtime for file in tmp_path.iterdir()} == {900}
