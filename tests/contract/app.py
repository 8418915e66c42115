"""An application with one function, which it declares, submits and runs in a given way."""

import importlib
import io
import json
import os
import sys
from contextlib import redirect_stderr, redirect_stdout, suppress
from datetime import timedelta
from functools import cached_property
from textwrap import dedent, indent
from unittest.mock import patch
from uuid import uuid4

from attrs import astuple, evolve
from django.core.management import CommandError, call_command
from django.db import transaction
from django.test import override_settings

from buquet import BuquetError, InvalidOptions
from buquet.cli.app import app as command_line
from buquet.cli.session import Site, within
from buquet.contrib.django import submit_on_commit, tasks
from buquet.contrib.django.queues import site_registry_hooks
from tests.contract.ways import DIFFERENCES
from tests.contrib.django.project.outbox import outbox_excluded, outbox_migrated

IMPORTS = """
import time
from dataclasses import dataclass
from datetime import date, timedelta
from uuid import UUID

from buquet import *
"""

DJANGO = """
from buquet.contrib.django import tasks
from buquet.contrib.django.worker import make_worker
from tests.contrib.django.project.shop.tasks import task
"""

PLAIN = """
tasks = Registry(**DEFAULTS)
worker = Worker(connect(**STORE), tasks)
"""

FLASK = """
from flask import Flask
from buquet.contrib.flask import Buquet

site = Flask(__name__)
site.config.update({f"BUQUET_{name.upper()}": value for name, value in STORE.items()})
tasks = Buquet(site, **DEFAULTS)
"""

FUNCTION = "@tasks.task({options})\ndef {name}({parameters}, *, context=None){returns}:\n{body}"
DJANGO_FUNCTION = """
@tasks.options({options})
@task(takes_context=True)
def {name}(context, {parameters}){returns}:
{body}
"""
HANDLER = """
def {name}(context, {parameters}){returns}:
{body}

@worker.task(__name__ + ".{name}", {options})
def handle(input, context):
    return {name}(context, **input)
"""

SOURCES = {
    "worker": (PLAIN, HANDLER),
    "registry": (PLAIN, FUNCTION),
    "site": (DJANGO, FUNCTION),
    "django": (DJANGO, DJANGO_FUNCTION),
    "flask": (FLASK, FUNCTION),
}


class Refused(BuquetError):
    """A command has failed."""


class App:
    def __init__(self, ways, folder, monkeypatch, stack):
        self.declared, self.submitted, self.runs = ways
        self.ways = set(ways)
        if self.submitted == "command" and self.declared in ("worker", "registry"):
            self.ways.add("plain command")
        self._folder, self._patch, self._stack = folder, monkeypatch, stack
        self._store = {"url": f"sqlite:///{folder}/queue.db", "immediate": "immediate" in ways}
        self._store |= {"immediate": "eager"} if "eager" in ways else {}
        self.module_name = f"jobs_{uuid4().hex}"
        monkeypatch.chdir(folder)  # or each command would parse our pyproject.toml
        monkeypatch.syspath_prepend(folder)
        monkeypatch.setattr(sys, "dont_write_bytecode", True)  # a deploy may keep size and time
        stack.enter_context(patch.dict(os.environ))
        if self.submitted == "outbox":
            self.ways.add("commit")
            stack.enter_context(outbox_migrated())
        elif self.submitted == "commit":
            stack.enter_context(outbox_excluded())

    def keeps(self, promise):
        """Whether the manual names none of its ways as an exception to a promise."""
        return not DIFFERENCES[promise] & self.ways

    # --- declare

    def deploy(self, body="return n", options="", *, site=None, above="", defaults="", **signature):
        """Replace the code, as a new process would see it. `site` is for Django's OPTIONS."""
        signature = {"name": "job", "parameters": "n=0", "returns": ""} | signature
        setup, template = SOURCES[self.declared]
        function = template.format(
            options=f"isolate={self.runs == 'isolated'}, {options}",
            body=indent(dedent(body), "    "),
            **signature,
        )
        source = "\n".join(
            [
                IMPORTS,
                f"STORE, DEFAULTS = {self._store!r}, dict({defaults})",
                setup,
                dedent(above),
                function,
            ]
        )
        (self._folder / f"{self.module_name}.py").write_text(source)
        if setup is DJANGO:
            self._configure_django(site or {})
        importlib.invalidate_caches()
        sys.modules.pop(self.module_name, None)
        self.module = module = importlib.import_module(self.module_name)
        self._stack.callback(sys.modules.pop, self.module_name, None)
        self.function = getattr(module, signature["name"])
        self.name = f"{self.module_name}.{signature['name']}"
        if setup is FLASK:
            self._stack.enter_context(module.site.app_context())
        queue = module.worker.queue if setup is PLAIN else module.tasks.queue
        self.queue = self._stack.enter_context(queue)
        vars(self).pop("worker", None)

    @cached_property
    def worker(self):
        if self.declared == "flask":
            return self.module.tasks.worker(self.module.site)
        return getattr(self.module, "worker", None) or self.module.make_worker()

    def _configure_django(self, options):
        importlib.import_module(
            "tests.contrib.django.project.shop.tasks"
        )  # or it would be forgotten
        self._patch.setattr(tasks, "_included", [])
        for name in ("handlers", "_aliases", "schedules"):
            self._patch.setattr(tasks, name, {})
        backend = "buquet.contrib.django.backend.BuquetBackend"
        backends = {
            "default": {
                "BACKEND": backend,
                "QUEUES": ["default", "mail"],
                "OPTIONS": self._store | options,
            }
        }
        for hooks in astuple(site_registry_hooks, recurse=False):
            if isinstance(hooks, list):
                hooks.clear()
                self._stack.callback(hooks.clear)
        self._stack.enter_context(override_settings(TASKS=backends))
        (self._folder / "child_settings.py").write_text(
            f"import datetime\nINSTALLED_APPS = ['buquet.contrib.django']\nTASKS = {backends!r}"
        )
        os.environ["DJANGO_SETTINGS_MODULE"] = "child_settings"

    # --- submit

    def submit(self, arguments=None, /, *, way=None, **options):
        """Submit a call with its arguments by name, and return the task as it is stored."""
        submit = getattr(self, f"_submit_{way or self.submitted}")
        return self.queue.get(submit(arguments or {}, options))

    def call(self, *args, **kwargs):
        return self._call(self.function, *args, **kwargs)

    def _call(self, function, /, *args, **kwargs):
        return (function.enqueue if self.declared == "django" else function.submit)(*args, **kwargs)

    def prepare(self, arguments, **options):
        if self.declared == "worker":
            return self.name, arguments, options
        return self.function.using(**options).prepare(**arguments)

    def _submit_single(self, arguments, options):
        if self.declared == "worker":
            return self._submit_name(arguments, options)
        return self._call(self.function.using(**options), **arguments).id

    def _submit_many(self, arguments, options):
        return self.queue.submit_many([self.prepare(arguments)], **options)[0].id

    def _submit_name(self, arguments, options):
        if self.keeps("the task type names the function"):
            return self.queue.submit(self.name, arguments, **options).id
        input = {"task": self.name, "backend": "default", "args": [], "kwargs": arguments}
        return self.queue.submit(f"django:{self.function.queue_name}", input, **options).id

    def _submit_commit(self, arguments, options):
        with transaction.atomic():
            task_id = submit_on_commit(self.prepare(arguments, **options))
        return task_id or max(self.queue.list(), key=lambda task: task.updated_at).id

    def _submit_outbox(self, arguments, options):
        with transaction.atomic():
            task = self._call(self.function.using(**options), **arguments)
        with suppress(InvalidOptions):  # a call with a key has no id if it was refused
            return task.id
        return max(self.queue.list(), key=lambda task: task.updated_at).id

    def _submit_schedule(self, arguments, options):
        before = {task.id for task in self.queue.list()}
        due = self.queue.now()
        name, options = uuid4().hex, options | {"every": timedelta(days=1), "starts_at": due}
        # Saved a second ago, so that its first run is due without a wait.
        with patch.object(self.queue.store.clock, "now", lambda: due - timedelta(seconds=1)):
            if self.declared == "worker":
                self.queue.schedules.save(name, self.name, arguments, **options)
            else:
                self.module.tasks.schedules.clear()
                self.module.tasks.periodic(name=name, arguments=arguments, **options)(self.function)
                self.worker.declare_schedules()
        [task_id] = {task.id for task in self.queue.list()} - before
        return task_id

    def _submit_command(self, arguments, options):
        flags = [f"--type={self.name}", f"--input={json.dumps(arguments, default=str)}"]
        for name, value in options.items():
            text = f"{value.total_seconds()}s" if isinstance(value, timedelta) else value
            flags.append(f"--{name.removesuffix('_seconds').replace('_', '-')}={text}")
        return self.command("submit", *flags).strip()

    def command(self, *arguments):
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as errors:
            try:
                if self.declared in ("site", "django"):
                    call_command("buquet", *arguments)
                elif self.declared == "flask":  # `flask buquet` does this, and ends the process
                    with within(Site(self.queue, "")):
                        command_line(arguments)
                else:
                    command_line(["--url", self._store["url"], *arguments])
            except (SystemExit, CommandError) as end:
                if getattr(end, "code", 1):
                    raise Refused(errors.getvalue()) from None
        return out.getvalue()

    # --- run

    def serve(self, **settings):
        """Change the worker's settings, as the options of `buquet worker` do."""
        self.worker.settings = evolve(self.worker.settings, **settings)

    def run(self, *submitted):
        """Run what is due, and return these tasks as they are then."""
        if self.runs == "isolated":
            self.serve(threads=2)  # each thread starts a child, which takes a second
        if self.runs == "drain":
            self.worker.drain()
        elif self.runs != "immediate":
            self.worker.run(burst=True)
        return [self.queue.get(task.id) for task in submitted]

    def run_later(self, *submitted):
        """Run these tasks without waiting until they are due."""
        self.queue.change_many("run_now", [task.id for task in submitted])
        if self.runs == "immediate":
            self.queue.submit("other")  # any submit runs what is due
        return self.run(*submitted)
