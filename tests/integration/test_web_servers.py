"""One scenario under each server that hosts sites, on each store. A new host is a row of `HOSTS`.

The site submits while it is imported, and in concurrent requests. Meanwhile its processes are
killed, and then reloaded. At the end, each submit that was answered must end exactly once.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, IncompleteRead
from itertools import count
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from buquet import Sweeper, Worker, connect
from tests.docs.reading import ROOT, blocks
from tests.support.marks import heavy
from tests.support.postgres import postgres_server
from tests.support.processes import REPO, await_true, is_gone
from tests.support.s3_servers import free_ports


class Host(NamedTuple):
    command: str
    sites: tuple[str, str] = ("django", "flask")
    """The site that it serves on SQLite and PostgreSQL, and the one on S3."""
    is_for_development: bool = False
    """If so, it reloads when a file changes, and a person restarts it after a kill."""


# A reload waits for the whole graceful timeout if a new process misses its signal.
GUNICORN = "python -m gunicorn on_{site} --bind 127.0.0.1:{port} --graceful-timeout 3"
PRELOAD = "--preload --workers 2"
# Without --threads, with which uWSGI 2.0.21 may hang in the reload of any app.
# Without --binary-path, a reload starts the Python that the virtual environment links to.
UWSGI = (
    "uwsgi --module on_{site} --http-socket 127.0.0.1:{port} --master "
    "--need-app --die-on-term --disable-logging --binary-path python"
)
# It gives up a reload if a new process takes five seconds to start, as on a busy machine.
# If a process is killed during a health check, uvicorn waits out that timeout before it replaces
# the process or takes a signal. So the timeout must be well below that of the test.
UVICORN = (
    "python -m uvicorn on_django:asgi --port {port} --workers 2 --timeout-worker-healthcheck 25"
)
RUNSERVER = "python on_django.py runserver 127.0.0.1:{port} --skip-checks"
FLASK_FIRST, DJANGO, FLASK = ("flask", "django"), ("django", "django"), ("flask", "flask")

HOSTS = {
    "gunicorn-sync": Host(GUNICORN),
    "gunicorn-sync-preload": Host(f"{GUNICORN} {PRELOAD}", FLASK_FIRST),
    "gunicorn-gthread": Host(f"{GUNICORN} --threads 4", FLASK_FIRST),
    "gunicorn-gthread-preload": Host(f"{GUNICORN} --threads 4 {PRELOAD}"),
    "gunicorn-gevent": Host(f"{GUNICORN} -k gevent", FLASK_FIRST),
    "gunicorn-gevent-preload": Host(f"{GUNICORN} -k gevent {PRELOAD}"),
    "uwsgi-master": Host(f"{UWSGI} --processes 2", FLASK_FIRST),
    "uwsgi-lazy-apps": Host(f"{UWSGI} --lazy-apps", FLASK_FIRST),
    "uwsgi-daemonize2": Host(f"{UWSGI} --processes 2 --daemonize2 log"),
    "uvicorn": Host(f"{UVICORN} --lifespan off", DJANGO),
    "runserver": Host(RUNSERVER, DJANGO, True),
    "flask-run": Host("python -m flask --app on_flask run --reload --port {port}", FLASK, True),
}

IN_TIME, TOO_LATE = 3_600_000, 1  # times to live, in milliseconds

LIBRARIES = {"PYTHONPATH": str(REPO)}

PROGRAMS = {"python": sys.executable, "uwsgi": Path(sys.executable).with_name("pyuwsgi")}


class Server:
    """A host that serves the site from a folder, and what it has answered."""

    def __init__(self, host, site, folder, environment):
        [self._port] = free_ports(1)
        command = host.command.format(site=site, port=self._port).split()
        self._command = [PROGRAMS.get(each, each) for each in command]
        self._host, self._folder, self._environment = host, folder, environment
        self._numbers = count()
        self._answerers, self._parents = set(), set()
        self._started = []
        self.ids = defaultdict(set)
        """The ids that were answered, by key and time to live."""

    def start(self):
        with (self._folder / "log").open("a") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._started.append(
                subprocess.Popen(self._command, cwd=self._folder, env=self._environment, **options)
            )

    def wave(self, *more, meanwhile=lambda: None):
        """Send concurrent requests, each of them twice. Call `meanwhile` at the first answer."""
        keys = [(f"key-{next(self._numbers)}", ttl) for ttl in (IN_TIME, TOO_LATE) * 2]
        calls = [*keys, *more] * 2
        with ThreadPoolExecutor(len(calls)) as visitors:
            visits = [visitors.submit(await_true, self._visit(*each), 60) for each in calls]
            next(as_completed(visits)).result()
            meanwhile()
            for each in visits:
                each.result()

    def _visit(self, key, ttl):
        def is_answered():
            assert not self._started[-1].poll() or self._host.is_for_development, "It has failed."
            try:
                with closing(HTTPConnection("127.0.0.1", self._port, timeout=60)) as connection:
                    connection.request("GET", f"/{key}/{ttl}")
                    response = connection.getresponse()
                    body = response.read()
            except ConnectionError, IncompleteRead:  # as a client does, try again with the key
                return False
            assert response.status == 200, body
            if not body:  # killed after the headers
                return False
            answer = json.loads(body)
            self._answerers.add(answer["process"])
            self._parents.add(answer["parent"])
            if key == "dashboard":
                assert answer["status"] == "200 OK"
            else:
                self.ids[key, ttl].add(answer["id"])
            return True

        return is_answered

    def get(self, path):
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def _serving(self):
        return [each.pid for each in self._processes() if each.pid in self._answerers]

    def _signal_master(self, number):
        [master] = [each for each in self._processes() if each.pid in self._parents]
        master.send_signal(number)

    def await_answers(self, processes):
        """Send requests until so many live processes have answered. Return their ids."""
        await_true(lambda: self.wave() or len(self._serving()) == processes)
        return self._serving()

    def kill(self):
        """Kill all processes that have answered, so that none keeps the SQLite file open."""
        for process in self._serving():
            os.kill(process, signal.SIGKILL)
        if self._host.is_for_development:
            self._started[-1].wait(60)
            self.start()

    def reload(self):
        """Replace the serving processes in the host's graceful way."""
        old = self._serving()
        if not self._host.is_for_development:
            self._signal_master(signal.SIGHUP)

        def are_replaced():
            if self._host.is_for_development:  # again and again: it may not be watching yet
                (self._folder / "common.py").touch()
            return all(map(is_gone, old))

        await_true(are_replaced, 60)

    def stop(self):
        self._signal_master(signal.SIGTERM)
        await_true(lambda: not self._processes(), 60)

    def stop_during_a_request(self):
        """Send SIGTERM while the site is in `SLOW_VIEW`, and return that view's answer."""
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=60)) as connection:
            connection.request("GET", "/slow")
            await_true((self._folder / "asked").exists, 60)
            self._started[-1].terminate()
            await_true(lambda: "Waiting for connections" in (self._folder / "log").read_text(), 60)
            (self._folder / "may-answer").touch()
            response = connection.getresponse()
            answer = response.status, response.read()
        await_true(lambda: not self._processes(), 60)
        return answer

    def _processes(self):
        """Return all of its processes. A daemon is nobody's child, but stays in the folder."""
        return [it for it in psutil.process_iter(["cwd"]) if it.info["cwd"] == str(self._folder)]

    def close(self):
        while left := self._processes():
            for each in left:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        for each in self._started:
            each.wait(60)
        print((self._folder / "log").read_text())  # noqa: T201 -- shown if the test fails


def hosts_and_stores():
    """Yield all pairs. CI runs a host on the servers if it forks or patches their clients."""
    for name in HOSTS:
        is_special = name.endswith(("gthread-preload", "gevent-preload", "master"))
        yield heavy(name, "sqlite") if is_special else (name, "sqlite")
        yield (name, "seaweed") if is_special else heavy(name, "seaweed")
        yield (name, "postgres") if is_special else heavy(name, "postgres")


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.mark.parametrize(("name", "store"), list(hosts_and_stores()))
def test_each_acknowledged_task_finishes_once(name, store, request, tmp_path):
    host = HOSTS[name]
    folder = shutil.copytree(Path(__file__).with_name("shop"), tmp_path / "shop")
    (folder / "imports").mkdir()
    env, options = {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}, {}
    if store == "seaweed":
        s3 = request.getfixturevalue(store)
        env, options = s3.env | {"BUQUET_URL": s3.url()}, {"endpoint_url": s3.endpoint}
    elif store == "postgres":
        env = {"BUQUET_URL": request.getfixturevalue(store).create_database()}
    env |= LIBRARIES | {"HOME": str(tmp_path)}

    site = host.sites[store == "seaweed"]
    with closing(Server(host, site, folder, os.environ | env)) as server:
        server.start()
        server.wave(("dashboard", 0), ("dashboard", 1))
        server.wave(meanwhile=server.kill)
        server.wave(meanwhile=server.reload)
        server.wave()
        server.stop()

    # Only now, since an open connection would protect the SQLite file's log.
    with connect(env["BUQUET_URL"], **options) as queue:
        ran = []
        worker = Worker(queue, check=False)
        worker.task("note")(lambda _, context: ran.append(context.task.id))
        worker.run(burst=True)
        # More than one sweep only if the store's clock is too coarse for the last deadlines.
        await_true(lambda: Sweeper(queue).sweep_once() and not any(queue.list("pending")))
        statuses = {task.id: task.status for task in queue.list()}

    assert {len(ids) for ids in server.ids.values()} == {1}
    wanted = {each.name: "completed" for each in (folder / "imports").iterdir()}
    assert wanted
    for (_, ttl), (task_id,) in server.ids.items():
        wanted[task_id] = "completed" if ttl == IN_TIME else "expired"
    # There may be more tasks, since an import may be cut short after its submit.
    assert {each: statuses.get(each, "lost") for each in wanted} == wanted
    assert sorted(ran) == sorted(each for each in statuses if statuses[each] == "completed")


@pytest.mark.parametrize(
    ("name", "rows"),
    [("gunicorn-sync", 400), ("gunicorn-gevent", 40), ("uwsgi-master", 40)],
)
def test_a_view_submits_many_tasks_on_commit(name, rows, seaweed, tmp_path):
    folder = shutil.copytree(Path(__file__).with_name("shop"), tmp_path / "shop")
    (folder / "imports").mkdir()
    url = seaweed.url()
    env = os.environ | seaweed.env | LIBRARIES | {"BUQUET_URL": url, "HOME": str(tmp_path)}

    with closing(Server(HOSTS[name], "django", folder, env)) as server:
        server.start()
        server.wave()
        status, body = server.get(f"/import/{rows}")

    assert status == 200
    with connect(url, endpoint_url=seaweed.endpoint) as queue:
        inputs = [queue.get(task_id).input for task_id in body.split()]
    assert inputs == [{"key": str(row)} for row in range(rows)]


def test_a_preloaded_site_keeps_its_data_outbox_and_queue_in_postgresql(postgres, tmp_path):
    folder = shutil.copytree(Path(__file__).with_name("shop"), tmp_path / "shop")
    (folder / "imports").mkdir()
    url = postgres.url()
    database = f'postgresql", "NAME": "postgres", "USER": "postgres", "PORT": {postgres.port}'
    site = folder / "on_django.py"
    code = site.read_text().replace('sqlite3", "NAME": ":memory:"', database)
    site.write_text(code.replace('"django.contrib.admin",', ""))
    env = os.environ | LIBRARIES | {"BUQUET_URL": url, "PGHOST": "127.0.0.1", "HOME": str(tmp_path)}
    manage = partial(subprocess.run, cwd=folder, env=env, check=True, timeout=120)
    manage([sys.executable, site, "migrate"])
    rows_written = "SELECT last_value FROM buquet_outbox_id_seq"

    with closing(Server(HOSTS["gunicorn-gthread-preload"], "django", folder, env)) as server:
        server.start()
        server.await_answers(2)
        with ThreadPoolExecutor(8) as visitors:
            answers = list(visitors.map(server.get, ["/import/20"] * 8))
        written_at_first = int(postgres.run(url, rows_written))
        answers += [server.get("/import/20") for _ in range(4)]
    manage([sys.executable, site, "buquet", "worker", "--burst"])

    task_ids = [task_id for _, body in answers for task_id in body.split()]
    with connect(url) as queue:
        tasks = [queue.get(task_id) for task_id in task_ids]
    assert [(task.status, task.attempt) for task in tasks] == [("completed", 1)] * 240
    assert int(postgres.run(url, "SELECT count(*) FROM buquet_outbox")) == 0
    # A process uses the outbox until its first commit has shown where the store is. Its other
    # threads may learn that in mid-transaction, and one process may have had no visitor yet.
    assert written_at_first >= 20
    assert int(postgres.run(url, rows_written)) - written_at_first in (0, 20)


WITH_WORKER = {
    "gunicorn-django": Host(f"{GUNICORN} --workers 2", DJANGO),
    "gunicorn-django-preload": Host(f"{GUNICORN} --threads 4 {PRELOAD}", DJANGO),
    "gunicorn-flask-preload": Host(f"{GUNICORN} --threads 4 {PRELOAD}", FLASK),
    "uvicorn": Host("python -m uvicorn asgi:application --port {port}", DJANGO),
    "uvicorn-two": Host(UVICORN.replace("on_django:asgi", "asgi:application"), DJANGO),
    "runserver": HOSTS["runserver"],
    "flask-run": HOSTS["flask-run"],
}
"""The hosts of `worker.start()`. They serve a module `wsgi` or `asgi` with the manual's recipe."""

OUTLASTING = """
import os, time

def outlast():
    open(f"begun-{os.getpid()}", "w").close()
    while not os.path.exists("stopping"):
        time.sleep(0.01)

registry.task("plain")(outlast)
registry.task("isolated", isolate=True)(outlast)
"""

NOTE_STOP = """
import attrs, pathlib
worker.settings = attrs.evolve(worker.settings, on_ending=pathlib.Path("stopping").touch)
"""


SLOW_VIEW = """
import on_django, pathlib, time

def answer_late(_):
    pathlib.Path("asked").touch()
    while not pathlib.Path("may-answer").exists():
        time.sleep(0.01)
    return on_django.HttpResponse("late")

on_django.urlpatterns.append(on_django.path("slow", answer_late))
"""


def write_recipe(folder, site):
    page = blocks(ROOT / "docs" / "platforms.md", "python")
    for_django, for_uvicorn, for_flask = (block for block in page if "worker.st" in block)
    if site == "flask":
        shop = "from on_flask import application, buquet, buquet as registry\n"
        shop += "create_app = lambda: application"
        recipe = f"{for_flask}{NOTE_STOP}application = app"
    else:
        shop = "from buquet.contrib.django import tasks as registry"
        shared = f"import shop\n{for_django}{NOTE_STOP}{SLOW_VIEW}"
        recipe = f"from on_django import application\n{shared}"
        asgi = f"from on_django import asgi as application\n{shared}{for_uvicorn}"
        (folder / "asgi.py").write_text(asgi)
        settings = folder / "on_django.py"
        settings.write_text(settings.read_text().replace("{__name__}.app", "wsgi.app"))
        (folder / "manage.py").write_text("import on_django\non_django.execute_from_command_line()")
    (folder / "shop.py").write_text(shop + OUTLASTING)
    (folder / "wsgi.py").write_text(recipe)


@pytest.mark.parametrize("name", WITH_WORKER)
def test_each_serving_process_has_one_worker_whose_tasks_finish_at_a_stop(name, tmp_path):
    host = WITH_WORKER[name]
    command = host.command.replace("on_django.py", "manage.py").replace("--graceful-timeout 3", "")
    host = host._replace(command=re.sub(r"on_\S+", "wsgi", command))
    folder = shutil.copytree(Path(__file__).with_name("shop"), tmp_path / "shop")
    (folder / "imports").mkdir()
    write_recipe(folder, host.sites[0])
    url = f"sqlite:///{tmp_path}/queue.db"
    env = os.environ | LIBRARIES | {"HOME": str(tmp_path), "BUQUET_URL": url}

    with closing(Server(host, host.sites[0], folder, env)) as server, connect(url) as queue:
        server.start()
        serving = server.await_answers(2 if "--workers 2" in command else 1)
        tasks = [queue.submit(kind, {}) for kind in ("plain", "isolated")]
        await_true(lambda: len(list(folder.glob("begun-*"))) == 2, 60)
        workers = {worker.id for worker in queue.workers()}
        assert sorted(int(worker.split("-")[-2]) for worker in workers) == sorted(serving)

        if host.is_for_development:  # its only graceful stop: a reloader that ends kills its child
            server.reload()
        elif "uvicorn" in command:
            assert server.stop_during_a_request() == (200, b"late")
        else:
            server.stop()

        assert workers.isdisjoint(worker.id for worker in queue.workers())
        for task in tasks:
            events = [revision.event for revision in queue.history(task.id)]
            assert events == ["created", "claimed", "completed"]


ISOLATING = """
import os, buquet

worker = buquet.Worker(buquet.connect())
worker.task("isolated", isolate=True)(os.path.basename)
task = worker.queue.submit("isolated", "a/b")
worker.run(burst=True)
print("output:", worker.queue.get(task.id).output, flush=True)
os._exit(0)
"""


def test_isolated_handlers_run_under_uwsgi_with_the_flag_of_the_manual(tmp_path):
    cases = (ROOT / "docs/edge-cases.md").read_text("utf-8").split("\n- ")
    [case] = [each for each in cases if each.startswith("Under uWSGI, [isolated]")]
    flags = re.findall(r"`(--[a-z-]+)`", case)
    command = [PROGRAMS["uwsgi"], "--socket", "socket", "--eval", ISOLATING, *flags, sys.executable]
    env = os.environ | LIBRARIES | {"BUQUET_URL": "sqlite:///queue.db"}

    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False, timeout=60
    )

    assert "output: b\n" in done.stderr
