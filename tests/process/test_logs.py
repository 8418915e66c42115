import json
import logging
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from io import StringIO
from logging.handlers import BufferingHandler, QueueHandler
from queue import SimpleQueue

import pytest
from rich.logging import RichHandler

from buquet.process.logs import JsonFormatter, LogFormat, TaskFilter, TextFormatter, log_to_stderr
from tests.support.helpers import World


@contextmanager
def root_logger() -> Iterator[logging.Logger]:
    """The root logger without handlers; afterwards as it was."""
    root = logging.getLogger()
    before, level = root.handlers[:], root.level
    root.handlers = []
    try:
        yield root
    finally:
        root.handlers = before
        root.setLevel(level)
        logging.getLogger("buquet").setLevel(logging.NOTSET)


def told_by_handlers(formatter: logging.Formatter) -> tuple[str, str]:
    """Run a task whose handler logs through a logger of its own; return id and log."""
    world, stream = World(), StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    handler.addFilter(TaskFilter())
    logger = logging.getLogger("some.library")
    worker = world.worker()

    @worker.task("talk")
    def talk(input: object) -> None:
        try:
            raise KeyError("id")
        except KeyError:
            logger.exception("no\nluck")

    logger.addHandler(handler)
    try:
        task = world.queue().submit("talk")
        worker.drain()
        logger.warning("between tasks")
    finally:
        logger.removeHandler(handler)
    return task.id, stream.getvalue()


def test_handler_log_records_name_their_task() -> None:
    task_id, told = told_by_handlers(TextFormatter(in_colour=False, with_pid=False))

    first, *_, last = told.splitlines()
    assert first.endswith(f"ERROR   no\\nluck (task {task_id}, talk)")
    assert last.endswith("between tasks")


def test_json_logs_are_an_object_on_each_line() -> None:
    task_id, told = told_by_handlers(JsonFormatter())

    inside, outside = (json.loads(line) for line in told.splitlines())
    assert (inside["task_id"], inside["task_type"]) == (task_id, "talk")
    assert (inside["level"], inside["logger"]) == ("ERROR", "some.library")
    assert inside["message"] == "no\nluck"
    assert "KeyError" in inside["exc"]
    assert {"time", "pid", "thread"} <= inside.keys()
    assert not {"task_id", "exc"} & outside.keys()


def test_a_record_that_names_the_task_already_does_so_once() -> None:
    formatter = TextFormatter(in_colour=True, with_pid=True)
    record = logging.LogRecord("a", logging.ERROR, "", 1, "Task %s failed.", ("abc",), None)
    record.task_id, record.task_type = "abc", "email"

    told = formatter.format(record)

    assert told.count("abc") == 1
    assert f"[{record.process}] " in told
    assert told.startswith("\x1b[31m")


def test_logging_that_the_program_has_set_up_is_left_alone_unless_a_format_is_asked_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stderr", stream := StringIO())
    mine = logging.StreamHandler()
    with root_logger() as root:
        root.addHandler(mine)
        log_to_stderr(debug=False)
        before = root.handlers[:]

        log_to_stderr(debug=False, log_format=LogFormat.JSON)
        logging.getLogger("buquet").info("here")
        after = root.handlers[:]

    assert before == [mine]
    assert mine not in after
    assert json.loads(stream.getvalue())["message"] == "here"


@pytest.mark.parametrize(("name", "propagate"), [("", True), ("buquet", True), ("buquet", False)])
def test_a_format_replaces_only_the_handlers_of_the_console(name, propagate, capfd, monkeypatch):
    ours = logging.getLogger("buquet")
    monkeypatch.setattr(ours, "propagate", propagate)
    monkeypatch.setattr(ours, "handlers", [])
    mail = BufferingHandler(10)
    with root_logger():
        logging.getLogger(name).handlers = [logging.StreamHandler(), RichHandler(), mail]
        for _ in range(2):
            log_to_stderr(debug=False, log_format=LogFormat.JSON)
        ours.error("failed")

    assert json.loads("".join(capfd.readouterr()))["message"] == "failed"
    assert [record.msg for record in mail.buffer] == ["failed"]


@pytest.mark.no_wine
def test_a_format_replaces_handlers_that_reach_the_console_indirectly(tmp_path):
    class InterceptHandler(logging.Handler): ...

    file = logging.FileHandler(tmp_path / "log", delay=True)
    device = logging.FileHandler("/dev/stderr", delay=True)
    with root_logger() as root:
        root.handlers = [file, device, QueueHandler(SimpleQueue()), InterceptHandler()]
        log_to_stderr(debug=False, log_format=LogFormat.JSON)
        *kept, _console = root.handlers

    assert kept == [file]


def test_a_handler_that_relies_on_the_level_of_the_root_gets_the_same_records(caplog):
    caplog.set_level(logging.INFO, "shop")
    caplog.set_level(logging.NOTSET, "buquet")
    mail = BufferingHandler(10)
    with root_logger() as root:
        root.addHandler(mail)
        root.setLevel(logging.ERROR)
        log_to_stderr(debug=False, log_format=LogFormat.JSON)
        logging.getLogger("buquet").info("completed")
        logging.getLogger("library").info("connected")
        logging.getLogger("shop.orders").info("paid")
        logging.getLogger("buquet").error("failed")

    assert [record.msg for record in mail.buffer] == ["paid", "failed"]


def test_urllib3_header_parsing_warnings_are_hidden(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stderr", stream := StringIO())
    with root_logger():
        log_to_stderr(debug=False)
        logging.getLogger("urllib3.connection").warning("Failed to parse headers")

    assert stream.getvalue() == ""


def test_json_keeps_extra_fields_and_the_stack():
    extra = {"order": {"id": 7}, "none": None, "ratio": float("nan"), "tags": {1}, "level": 3}
    record = logging.makeLogRecord({"levelname": "INFO", "stack_info": "Stack", **extra})

    line = json.loads(JsonFormatter().format(record))

    kept = {"order": {"id": 7}, "none": None, "ratio": "nan", "tags": "{1}", "extra_level": 3}
    assert line.items() >= (kept | {"level": "INFO", "stack": "Stack"}).items()
    assert "lineno" not in line


@pytest.mark.parametrize(
    "formatter", [JsonFormatter(), TextFormatter(in_colour=False, with_pid=False)]
)
def test_a_huge_error_is_shortened_whoever_logs_it(formatter: logging.Formatter) -> None:
    error = ValueError(f"start{'x' * 1_000_000}end")
    text = formatter.format(logging.makeLogRecord({"exc_info": (ValueError, error, None)}))
    assert len(text) < 11_000
    assert "ValueError: start" in text
    assert "xend" in text


@pytest.mark.parametrize("name", ["buquet", "shop"])
def test_a_record_that_a_handler_below_the_root_has_shown_is_not_shown_again(
    name, capfd, monkeypatch, tmp_path
):
    console, file = logging.StreamHandler(), logging.FileHandler(tmp_path / "log")
    console.setLevel(logging.WARNING)
    monkeypatch.setattr(logging.getLogger(name), "handlers", [console, file])
    with root_logger(), closing(file):
        log_to_stderr(debug=False)
        logging.getLogger(f"{name}.tasks").warning("for both")
        logging.getLogger(f"{name}.tasks").info("for the file")

    shown = capfd.readouterr().err
    assert (shown.count("for both"), shown.count("for the file")) == (1, 1)


def test_logging_is_set_up_while_another_thread_creates_loggers(capfd, monkeypatch):
    manager = logging.root.manager
    monkeypatch.setattr(manager, "loggerDict", manager.loggerDict.copy())

    def create_logger(frame, event, argument):
        """Stand in for a thread that gets its turn at every call outside the lock of `logging`."""
        if frame.f_globals["__name__"] == log_to_stderr.__module__ and event == "c_call":
            logging.getLogger(f"library{len(manager.loggerDict)}")

    profiler = sys.getprofile()
    with root_logger():
        sys.setprofile(create_logger)
        try:
            log_to_stderr(debug=False)
        finally:
            sys.setprofile(profiler)
        logging.getLogger("buquet").warning("started")

    assert "started" in capfd.readouterr().err
