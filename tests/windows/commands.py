"""Runs each command that ends by itself. They share a process, since Wine starts one slowly."""

import io
import json
import os
import sys
from contextlib import redirect_stdout
from pathlib import Path

from buquet.cli.app import app


def run(*arguments):
    sys.stderr.write(f"$ {' '.join(arguments)}\n")
    output = io.TextIOWrapper(io.BytesIO(), sys.stdout.encoding)
    with redirect_stdout(output):
        try:
            app(arguments)
        except SystemExit as end:
            status = end.code
    output.seek(0)
    text = output.read().strip()
    assert status == 0, (arguments, status, text)
    return text


here = Path.cwd()
(here / "buquet.toml").write_text("")
(here / "input.json").write_text('"李 é"', "utf-8-sig")  # as PowerShell 5 writes UTF-8
(here / "tasks.jsonl").write_text('{"type": "echo", "input": "many"}\n')
assert run("config", "path") == str(here / "buquet.toml")
run("config", "show")

echo = run("submit", "--type", "echo", "--input", f"@{here / 'input.json'}", "--delay", "1h")
spin = run("submit", "--type", "spin", "--max-retries", "0")
run("submit-many", str(here / "tasks.jsonl"))
run("run-now", echo)
run("pause", "echo")
run("resume", "echo")
printed = run("worker", "app:worker", "--burst", "--health-file", str(here / "santé"))
assert "\\u674e é" in printed
assert "\\u674e é" in run("status", echo)
assert (here / "santé").exists()
run("wait", echo)
assert json.loads(run("status", echo, "--json"))["output"] == "李 é"
assert "it ran for longer than 0.2 seconds" in run("history", spin)

run("replay", spin)
run("cancel", spin)
run("expire", run("submit", "--type", "echo"))
run("resubmit", echo)
run("archive", echo)
run("schedule", "add", "n", "--type", "echo", "--cron", "0 3 * * *", "--timezone", "Asia/Tokyo")
for action in ("show", "disable", "enable", "trigger", "delete"):
    run("schedule", action, "n")
run("schedule", "sync", "app:worker")
run("schedule", "list")
for command in ("list", "stats", "report", "workers", "sweep", "doctor"):
    run(command)
run("prune", "--older-than", "1d")
run("copy", os.environ["BUQUET_URL"], f"sqlite:///{here / 'backup.db'}")
