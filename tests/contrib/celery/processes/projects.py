"""Runs the Celery apps in the folder `apps`: their workers, their commands and a client.

No app is imported into pytest's process, because Celery's signals and current app are global.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from buquet import connect
from tests.support.processes import REPO, await_true

APPS = Path(__file__).parent / "apps"
PATIENCE_SECONDS = 300
"""After a kill, a join may have to wait for a sweep, which can take minutes."""


class Result(NamedTuple):
    """What an `AsyncResult` says. An exception is given as the name of its class."""

    state: str
    value: Any


class Process:
    """A command that runs in the background, with its output in a file."""

    def __init__(self, popen, log_path):
        self.popen = popen
        self._log_path = log_path

    @property
    def log(self):
        return self._log_path.read_text()

    def await_log(self, text):
        await_true(lambda: self.popen.poll() is not None or text in self.log, PATIENCE_SECONDS)
        assert text in self.log

    def wait(self):
        return self.popen.wait(PATIENCE_SECONDS)

    def stop(self):
        self.popen.terminate()
        assert self.wait() == 0

    def kill_with_children(self):
        if self.popen.poll() is None:
            self.popen.send_signal(signal.SIGSTOP)  # or a supervisor would replace its workers
            for child in psutil.Process(self.popen.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    child.kill()
            self.popen.kill()
        self.popen.wait()


class Project(ExitStack):
    """An app on a store. On exit, it kills its processes, and checks that none used the broker.

    Args:
        folder: the working directory of all processes.
        module: the module whose names the client's expressions can use.
        url: the store, by default a SQLite file in `folder`.
        variables: more environment variables.
    """

    def __init__(self, folder, module, url=None, **variables):
        super().__init__()
        self.folder = folder
        self.url = url or f"sqlite:///{folder / 'queue.db'}"
        self._module = module
        self._processes = []
        self._client = None
        self._old_broker = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.callback(self._check_old_broker)
        self.callback(self._print_logs)
        self.queue = self.enter_context(connect(self.url, **_store_options(variables)))
        ignored = ("BUQUET_", "CELERY_", "DJANGO_", "FLASK_", "SENTRY_")
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(ignored)}
        paths = [str(APPS), str(REPO), *filter(None, [os.environ.get("PYTHONPATH")])]
        self.environment = inherited | {
            "BUQUET_URL": self.url,
            "OLD_BROKER_URL": f"amqp://127.0.0.1:{self._old_broker.getsockname()[1]}//",
            "PYTHONPATH": os.pathsep.join(paths),
            **variables,
        }
        (folder / "events.jsonl").touch()

    def _check_old_broker(self):
        has_connection, _, _ = select.select([self._old_broker], [], [], 0)
        assert not has_connection, "A process has connected to the old broker."

    def _print_logs(self):
        for process in self._processes:  # pytest shows them if the test has failed
            sys.stderr.write(f"--- {process.popen.args[1:]}\n{process.log[-20_000:]}")

    def start(self, *arguments, **variables):
        """Start Python with these arguments."""
        log_path = self.folder / f"process-{len(self._processes)}.log"
        with log_path.open("w") as log:
            popen = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
            )
        process = Process(popen, log_path)
        self._processes.append(process)
        self.callback(process.kill_with_children)
        return process

    def start_worker(self, *options, **variables):
        target = f"{self._module}:app.worker"
        return self.start("-m", "buquet", "worker", target, *options, **variables)

    def start_celery(self, *arguments, **variables):
        """Start a command of Celery's own, such as `worker`."""
        return self.start("-m", "celery", "-A", self._module, *arguments, **variables)

    def run_celery(self, *arguments, status=0):
        """Run a command of Celery's own, and return its output."""
        done = self.run("-m", "celery", "-A", self._module, *arguments, status=status)
        return done.stdout + done.stderr

    def run(self, *arguments, status=0, **variables):
        """Run Python with these arguments, check its exit status, and return the ended process."""
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=self.environment | variables,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done

    def evaluate(self, expression):
        """Return the value of an expression in the client, a process that has loaded the app."""
        if self._client is None:
            self._client = self.enter_context(
                subprocess.Popen(
                    [sys.executable, "-m", "client", self._module],
                    cwd=self.folder,
                    env=self.environment,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            self.callback(self._client.kill)
        print(expression, file=self._client.stdin, flush=True)
        answer = json.loads(self._client.stdout.readline())
        assert "traceback" not in answer, answer["traceback"]
        return answer["value"]

    def send(self, signature):
        """Send the signature that an expression returns, and return the id of its result."""
        return self.evaluate(f"({signature}).apply_async().id")

    def result(self, celery_id):
        return Result(*self.evaluate(f"describe(app.AsyncResult({celery_id!r}))"))

    def await_result(self, celery_id):
        is_ready = f"app.AsyncResult({celery_id!r}).ready()"
        await_true(lambda: self.evaluate(is_ready), PATIENCE_SECONDS)
        return self.result(celery_id)

    def tasks_of(self, celery_id):
        """Return the tasks in the queue that have an id of Celery's."""
        return [task for task in self.queue.list() if task.headers.get("celery_id") == celery_id]

    def await_idle(self):
        await_true(lambda: not any(self.queue.list(["pending", "running"])), PATIENCE_SECONDS)

    def events(self, name, /, **fields):
        """Return the events with this name and these fields that the app has recorded."""
        *lines, _unfinished = (self.folder / "events.jsonl").read_text().split("\n")
        wanted = {"event": name, **fields}
        return [event for event in map(json.loads, lines) if wanted.items() <= event.items()]

    def await_event(self, name, /, *, number=1, **fields):
        """Wait for the first such event, or a later one, and return it."""
        await_true(lambda: len(self.events(name, **fields)) >= number, PATIENCE_SECONDS)
        return self.events(name, **fields)[number - 1]

    def open_gate(self, name):
        """Let the tasks continue that wait in `events.await_gate`."""
        (self.folder / f"gate-{name}").touch()


def _store_options(variables):
    endpoint = variables.get("BUQUET_ENDPOINT_URL")
    return {"endpoint_url": endpoint} if endpoint else {}
