"""Prints the surface of the `buquet` that it imports. `manual.py` picks the documented part."""

import enum
import inspect
import json
import logging
import os
import re
import socket
import subprocess
import sys
import threading
from annotationlib import Format
from datetime import timedelta
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name, walk_packages
from types import ModuleType

import attrs
import typer
from prometheus_client import REGISTRY
from typer.testing import CliRunner

import buquet
from buquet.cli.app import app
from buquet.testing import FakeClock
from tests.released.snapshots import dumps
from tests.support.postgres import free_port
from tests.support.processes import await_true

MODULES = ("buquet", "buquet.testing", "buquet.store", "buquet.dashboard", "buquet.contrib.django")
"""All that these export is public."""

PATHS = (
    "buquet.cli.logs.JsonFormatter",
    "buquet.cli.logs.TaskFilter",
    "buquet.contrib.alembic",
    "buquet.contrib.celery.Celery",
    "buquet.contrib.celery.Loader",
    "buquet.contrib.django.admin.TaskAdmin",
    "buquet.contrib.django.backend.BuquetBackend",
    "buquet.contrib.django.models.Task",
    "buquet.contrib.django.task.BuquetTask",
    "buquet.contrib.django.worker.make_worker",
    "buquet.contrib.flask.Buquet",
    "buquet.contrib.otel.instrument",
    "buquet.contrib.postgres.PostgresStore",
    "buquet.contrib.sqlalchemy.Outbox",
    "buquet.contrib.sqlalchemy.submit_on_commit",
    "buquet.store.s3.S3Store",
    "buquet.store.sqlite.SqliteStore",
    "buquet.testing.conformance.ForkConformance",
    "buquet.testing.conformance.StoreConformance",
    "buquet.testing.plugin.buquet_clock",
    "buquet.testing.plugin.buquet_queue",
)
"""The other import paths that are offered."""

LOGGERS = ("buquet", "buquet.client.submit.slow_loops")
"""The loggers that the manual names."""

SPECIAL = ("__init__", "__call__", "__enter__", "__exit__", "__iter__", "__contains__")
URL = "sqlite:///queue.db"
UNKNOWN = "00000000-0000-4000-8000-000000000000"

# --- Python


def literal(value):
    """Spell a default so that it is the same in every process."""
    if isinstance(value, enum.Enum):
        return literal(value.value)
    is_plain = type(value).__module__ in ("builtins", "datetime") and " at 0x" not in repr(value)
    return repr(value) if is_plain else "..."


def parameters(function):
    """Return [name, kind, default] for each parameter, with `**options: Unpack[…]` spelled out."""
    found = []
    for each in inspect.signature(function, annotation_format=Format.STRING).parameters.values():
        if unpacked := re.fullmatch(r"Unpack\[([\w.]+)\]", str(each.annotation)):
            options = resolve_name(f"{function.__module__}:{unpacked[1]}")
            found += [[name, "keyword_only", "..."] for name in options.__annotations__]
        elif each.name != "self":
            default = None if each.default is each.empty else literal(each.default)
            found.append([each.name, each.kind.name.lower(), default])
    return found


def is_ours(value):
    return value.__module__.partition(".")[0] == "buquet"


def members(path, kind):
    names = set()
    for base in filter(is_ours, kind.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
        init = vars(base).get("__init__")
        if inspect.isfunction(init) and is_ours(init) and not attrs.has(base):
            names |= set(
                re.findall(
                    r"\bself\.(\w+)(?=(?:, self\.\w+)*(?:: .+)? = )", inspect.getsource(init)
                )
            )
    for name in names:
        member = getattr(kind, name, None)
        if name.startswith("_") and not (
            name in SPECIAL and inspect.isfunction(member) and is_ours(member)
        ):
            continue
        # Only `with` calls __exit__, so the names of its parameters do not matter.
        if (inspect.isfunction(member) or inspect.ismethod(member)) and name != "__exit__":
            yield f"{path}.{name}", {"parameters": parameters(member)}
        else:
            yield f"{path}.{name}", "attribute"


def describe(path, value):
    if inspect.isclass(value):
        bases = [
            each
            for each in value.__mro__[1:-1]
            if each.__module__ == "builtins" or each.__name__ in buquet.__all__
        ]
        yield path, {"bases": [each.__name__ for each in bases]}
        yield from members(path, value)
        for name, member in getattr(value, "__members__", {}).items():
            yield f"{path}.{name}", member.value
    elif inspect.isfunction(value) and ".plugin." not in path:  # pytest calls fixtures
        yield path, {"parameters": parameters(value)}
    else:
        yield path, "attribute"


def find(path):
    try:
        return resolve_name(path)
    except ImportError, AttributeError:  # the comparison reports it, if a release had it
        return None


def python():
    exported = [f"{path}.{name}" for path in MODULES if find(path) for name in find(path).__all__]
    found = {}
    for path in (*exported, *PATHS):
        if (value := find(path)) is not None:
            found.update(describe(path, value))

    # These objects have classes that buquet does not export.
    from buquet.contrib.django import tasks
    from tests.released.django_app import divide

    for path, value in {"tasks": tasks, "@task": divide}.items():
        found.update(members(f"buquet.contrib.django.{path}", type(value)))
        found.pop(f"buquet.contrib.django.{path}.__init__", None)
    return found


# --- Commands and options


def click_commands(path, command):
    required, position = [], 0
    for each in command.params:
        names = [*each.opts, *each.secondary_opts]
        if each.param_type_name == "argument":
            position += 1
            names = [f"<{position}>"]
        required += names[:1] if each.required else []
        fact = {"is_flag": getattr(each, "is_flag", False)}
        if not each.required:
            fact["default"] = literal(each.default)
        if each.multiple or each.nargs == -1:
            fact["repeats"] = True
        if not getattr(each, "hidden", False):
            yield from ((f"{path} {name}", fact) for name in names)
    yield path, {"required": required}
    if hasattr(command, "list_commands"):  # a group may load its commands on demand
        context = typer.Context(command)
        for name in command.list_commands(context):
            yield from click_commands(f"{path} {name}", command.get_command(context, name))


def django_commands():
    from django.core.management import BaseCommand, get_commands, load_command_class

    common = {each.dest for each in BaseCommand().create_parser("", "")._actions}
    for command, source in get_commands().items():
        if source != "buquet.contrib.django":
            continue
        parser = load_command_class(source, command).create_parser("", command)
        own = [each for each in parser._actions if each.dest not in common]
        yield f"manage.py {command}", {"required": [each.dest for each in own if each.required]}
        for each in own:
            # `call_command` takes `dest` as a keyword.
            fact = {"is_flag": each.nargs == 0, "default": literal(each.default), "dest": each.dest}
            fact |= {"choices": list(each.choices)} if each.choices else {}
            for name in each.option_strings or [f"<{each.dest}>"]:
                yield f"manage.py {command} {name}", fact


# --- What commands print, and how they exit

SESSION = f"""
submit -t good -i 1 --ttl 1h
submit -t good -i 1 --unique key
submit -t good -i 2 --unique key
submit -t good -i 1 --forget-input ended
submit -t good -i 1 --header user=7
submit -t good -i 1 --order-key account
submit -t good -i not-json
submit-many lines.jsonl
status COMPLETED
status FAILED
status RUNNING
status COMPLETED FAILED
status {UNKNOWN}
history FAILED
list
list --status failed --limit 1
list --fields id,input
list --format json
list --arg order=1234
list --with-header user=7
list --no-such-option
list --url sqlite:///lines.jsonl
wait COMPLETED
wait FAILED
tail --since 1h --limit 1
stats
report
top
workers
doctor
cancel PENDING
cancel COMPLETED
replay PENDING
run-now PENDING
run-now --type later --dry-run
expire PENDING
cancel --type later --dry-run
cancel --type later
resubmit FAILED
resubmit COMPLETED --priority 1
resubmit COMPLETED --timeout 1m
archive COMPLETED
replay --status failed --dry-run
resubmit --status failed
archive --status cancelled
pause later
resume later
pause fax --duration 1h
resume fax
schedule add yearly -t later --cron @yearly
schedule list
schedule show yearly
schedule show unknown
schedule disable yearly
schedule enable yearly
schedule trigger yearly
schedule delete yearly
schedule sync
config show
config path
prune --older-than 1d
sweep
sweep --full
sweep jobs:worker
compact
compact --url sqlite:///idle.db
copy sqlite:///idle.db sqlite:///copy.db --dry-run
copy sqlite:///idle.db sqlite:///copy.db
copy sqlite:///idle.db sqlite:///idle.db
worker jobs:worker --burst --types good --log-format json
worker jobs:worker --burst --types flaky
worker jobs:worker --burst --types good --queue-name default
worker jobs:worker --burst --types good --max-time 1m
"""
"""Command lines, run in this order. A word in capitals stands for the id of such a task."""


def make_worker(queue):
    worker = buquet.Worker(queue)
    worker.task("good")(lambda input: 1)
    worker.task("bad")(lambda input: 1 / 0)
    worker.task("flaky")(lambda input: 1 / 0)
    return worker


def fill(queue):
    """Make the tasks that `SESSION` names, and return their ids."""
    tasks = {
        "COMPLETED": queue.submit("good", 1, ttl_seconds=3600),
        "FAILED": queue.submit("bad", 1, max_retries=0),
        "PENDING": queue.submit("later", 1),
        "RUNNING": queue.submit("slow", 1),
    }
    make_worker(queue).drain()
    queue.submit("later", 1)
    queue.submit("flaky", 1, retry_policy=buquet.RetryPolicy(initial_seconds=3600))
    # Progress comes with a heartbeat. A fake clock brings that on without a lease that could lapse.
    clock = FakeClock(queue.now(), sleeping_advances=False)
    busy = buquet.Worker(
        buquet.connect(URL, clock=clock), lease=timedelta(minutes=10), sweep_interval=None
    )
    started = threading.Event()

    @busy.task("slow", timeout_seconds=86400)
    def slow(input, context):
        context.report_progress(0.5, "half")
        started.set()
        threading.Event().wait()

    threading.Thread(target=busy.run, daemon=True).start()
    while not queue.progress(tasks["RUNNING"].id):
        clock.advance(seconds=10 if started.is_set() else 0.02)
        queue.store.clock.sleep(0.02)
    return {name: task.id for name, task in tasks.items()}


def json_fields(value, path=""):
    """Yield the path of each field, and again with its type unless it is null."""
    yield path
    if isinstance(value, dict):
        for key, each in value.items():
            yield from json_fields(each, f"{path}.{re.sub(r'^[0-9a-f-]{36}$', 'ID', key)}")
    elif isinstance(value, list):
        for each in value:
            yield from json_fields(each, f"{path}[]")
    elif value is not None:
        yield f"{path}:{ {str: 'string', bool: 'boolean'}.get(type(value), 'number') }"


def outcome(code, stdout):
    return {"exit": code, "fields": sorted(set(json_fields(json.loads(stdout or "null"))) - {""})}


def session(queue, ids):
    Path("lines.jsonl").write_text('{"type": "good", "input": 1}\n')
    Path("buquet.toml").write_text('[schedules.filed]\ntype = "later"\ncron = "@yearly"\n')
    with buquet.connect(path="idle.db") as idle:
        idle.submit("good")
    jobs = sys.modules["jobs"] = ModuleType("jobs")
    for line in SESSION.strip().splitlines():
        jobs.worker = make_worker(queue)
        words = [ids.get(word, word) for word in line.split()]
        result = CliRunner().invoke(
            app, [*words, "--json"], env={"BUQUET_URL": URL}, catch_exceptions=False
        )
        yield f"buquet {line}", outcome(result.exit_code, result.stdout)


FLASK_APP = """
from flask import Flask
from buquet.contrib.flask import Buquet

app = Flask("site")
app.config["BUQUET_URL"] = "sqlite:///flask.db"
with app.app_context():
    Buquet(app).task("good")(lambda: 1).submit()
"""


def flask_session():
    """`flask buquet` passes its arguments on to `buquet`, so one command stands for all."""
    from click.testing import CliRunner as ClickRunner
    from flask.cli import cli

    Path("shop.py").write_text(FLASK_APP)
    line = "flask --app shop buquet worker --burst"
    result = ClickRunner().invoke(cli, [*line.split()[1:], "--json"], catch_exceptions=False)
    yield line, outcome(result.exit_code, result.stdout)


# --- Metrics and logs

IDLE_APP = """
from buquet import Worker, connect

worker = Worker(connect())
worker.task("idle")(print)
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def get_metrics(port):
    connection = HTTPConnection("127.0.0.1", port)
    connection.request("GET", "/metrics")
    return connection.getresponse()


def scrape():
    """The server of a command lives as long as this process."""
    port = free_port()
    sys.modules["jobs"].worker = make_worker(buquet.connect("memory:"))
    line = f"worker jobs:worker --burst --metrics-port {port}"
    CliRunner().invoke(app, line.split(), catch_exceptions=False)
    response = get_metrics(port)
    return {"status": response.status, "has_metrics": b"buquet_tasks" in response.read()}


def metrics():
    """Those that an application finds in its own registry, before the first task."""
    buquet.Worker(buquet.connect("memory:"))
    # The public API of prometheus_client shows labels only once a metric has a sample.
    for collector in REGISTRY._collector_to_names:
        for metric in collector.collect():
            if metric.name.startswith("buquet_"):
                fact = {"type": metric.type, "labels": list(collector._labelnames)}
                if metric.type == "histogram":
                    fact["buckets"] = list(map(str, collector._upper_bounds))
                yield metric.name, fact


def supervisor_metrics():
    """Those that only a command with `--processes` serves."""
    Path("idle.py").write_text(IDLE_APP)
    port = free_port()
    line = f"worker idle:worker --url sqlite:///metrics.db --processes 1 --metrics-port {port}"
    with subprocess.Popen([sys.executable, "-m", "buquet", *line.split()]) as supervisor:
        try:
            await_true(lambda: is_listening(port), 60)
            text = get_metrics(port).read().decode()
        finally:
            supervisor.terminate()
    for name, kind in re.findall(r"^# TYPE (buquet_process\w+) (\w+)", text, re.MULTILINE):
        yield name, {"type": kind}


def loggers():
    for module in walk_packages(buquet.__path__, "buquet."):
        if not module.name.endswith(".__main__"):
            import_module(module.name)
    return {name: "logger" for name in LOGGERS if name in logging.root.manager.loggerDict}


# --- Settings

NAMED_SETTINGS = (
    "BUQUET_DASHBOARD_TOKEN",
    "BUQUET_ENDPOINT_URL",
    "BUQUET_REAL_QUEUE_IN_TESTS",
    "BUQUET_URL",
    "ENQUEUE_ON_COMMIT",
)

CONFIG_FILE = """
url = "sqlite:///queue.db"
worker.max_tasks = 5

[profiles.production]
endpoint_url = "http://127.0.0.1:1"
worker.grace = "1m"
"""


def configured_options():
    """Yield what `config show` finds in a file, in a profile and in the environment."""
    Path("buquet.toml").write_text(CONFIG_FILE)
    variables = {"BUQUET_PROFILE": "production", "BUQUET_WORKER_THREADS": "16"}
    unset = {"BUQUET_URL": None, "BUQUET_ENDPOINT_URL": None}
    result = CliRunner().invoke(app, ["config", "show", "--json"], env=unset | variables)
    Path("buquet.toml").unlink()
    for row in json.loads(result.stdout):
        yield f"config show: {row['name']}", row["value"]


def flask_settings():
    from flask import Flask

    from buquet.contrib.flask import Buquet

    site = Flask("settings")
    site.config.update(
        BUQUET_URL="sqlite:///site.db", BUQUET_IMMEDIATE=True, BUQUET_GIVE_UP_AFTER=7
    )
    extension = Buquet(site)
    with site.app_context():
        task = extension.task("good")(lambda: 1).submit()
        yield "Flask: BUQUET_IMMEDIATE", extension.queue.get(task.id).status


def setting_names():
    """Yield the settings that the package mentions. Their own tests check what they do."""
    source = "".join(path.read_text() for path in Path(buquet.__path__[0]).rglob("*.py"))
    for name in NAMED_SETTINGS:
        if f'"{name}"' in source:
            yield name, "setting"


def django_names():
    """Those that a site's database, settings and permission checks hold."""
    from django.apps import apps

    for config in apps.get_app_configs():
        if config.name.startswith("buquet."):
            yield config.name, {"label": config.label}
    options = apps.get_model("buquet", "Task")._meta
    yield "buquet.Task", {"permissions": list(options.default_permissions)}


def set_up_django():
    import django
    from django.conf import settings

    apps = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
    apps += ["buquet.contrib.django"]
    backend = {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}
    settings.configure(INSTALLED_APPS=apps, TASKS={"default": backend})
    django.setup()


def main():
    surface = {"metrics": dict(metrics())}  # first, since the others load every module
    surface["metrics"].update(supervisor_metrics())
    set_up_django()
    surface |= {
        "python": python(),
        "commands": dict(click_commands("buquet", typer.main.get_command(app))),
        "settings": dict([*configured_options(), *flask_settings(), *setting_names()]),
        "loggers": loggers(),
        "django": dict(django_names()),
    }
    surface["commands"].update(django_commands())

    # These come last, because a worker command ends its process if that lingers after the worker.
    queue = buquet.connect(URL)
    surface["output"] = dict(session(queue, fill(queue)))
    surface["metrics"]["--metrics-port: GET /metrics"] = scrape()
    surface["output"].update(flask_session())
    sys.stdout.write(dumps(surface))
    sys.stdout.flush()
    os._exit(0)  # the handler of the running task never returns


if __name__ == "__main__":
    main()
