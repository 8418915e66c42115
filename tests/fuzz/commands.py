"""Run a command, and recognize an exception that buquet did not expect."""

from typing import Any

from typer.testing import CliRunner

from buquet.cli.app import app

UNEXPECTED_ERROR = "Run it with --debug to see the traceback."
"""What ends the line about an error that nobody has thought of."""


def run(args: list[str], given: bytes = b"") -> Any:
    return CliRunner().invoke(app, args, input=given)
