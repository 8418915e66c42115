"""Finds the class and the place of a task's last error. Its message may be confidential."""

import re
from pathlib import PureWindowsPath
from typing import NamedTuple

from buquet.core import error_text
from buquet.core.model import Task

_FRAME = re.compile(r'^  File "([^<\n].*)", line (\d+)', re.MULTILINE)

# The paths are those of the worker's machine, so only their form can tell whose code it is.
_INSTALLED_PACKAGE = re.compile(r"[/\\](?:site|dist)-packages[/\\](\w+)")
_STANDARD_LIBRARY = re.compile(r"/lib(?:64)?/python3\.\d+t?/|\\Lib\\")


class _Frame(NamedTuple):
    path: str
    line: str
    package: str
    """The installed package that has the file; empty if the file is not installed."""


def class_and_place(task: Task) -> tuple[str, str] | None:
    """Return the error's class, and the innermost line of the user's code; None if unknown."""
    found = error_text.split(task.last_error or "")
    if found is None:
        return None
    error_class, _, place = found
    if frames := _user_frames(task):
        innermost = frames[-1]
        file_name = PureWindowsPath(innermost.path).name  # it knows both separators
        place = f"{file_name}:{innermost.line}"
    return error_class, place


def _user_frames(task: Task) -> list[_Frame]:
    """Return the frames of the application, outermost first.

    It may be installed itself. Then it is the package that the task's name starts with, or else
    the one that was called first.
    """
    frames = _frames_outside_python(task.last_traceback or "")
    named_package = task.name.partition(".")[0]
    own = [frame for frame in frames if frame.package in ("", named_package)]
    return own or [frame for frame in frames if frame.package == frames[0].package]


def _frames_outside_python(traceback: str) -> list[_Frame]:
    without_causes = traceback.rpartition("\n\n")[2]
    frames = []
    for path, line in _FRAME.findall(without_causes):
        if installed := _INSTALLED_PACKAGE.search(path):
            frames.append(_Frame(path, line, installed[1]))
        elif not _STANDARD_LIBRARY.search(path):
            frames.append(_Frame(path, line, ""))
    return frames
