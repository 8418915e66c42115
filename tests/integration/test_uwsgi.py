"""uWSGI forks without Python's hooks, after the site has used its queue."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import pytest

from buquet import connect
from tests.integration.processes import REPO, await_true
from tests.support.s3_servers import free_ports, is_free

UWSGI = "uwsgi_python3"

SITE = """
import os
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], INSTALLED_APPS=["buquet.contrib.django"]
)
application = get_wsgi_application()

from buquet.contrib.django import get_queue, tasks

@tasks.task
def note(number: int) -> None: ...

def view(request, number):
    task = note.submit(number)
    assert get_queue().get(task.id).input == {"number": number}
    return HttpResponse(str(os.getpid()))

urlpatterns = [path("<int:number>", view)]
note.submit(0)
"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite", "seaweed"])
def test_four_processes_get_no_error_and_lose_no_task(kind, request, tmp_path):
    version = "{}.{}".format(*sys.version_info)
    if f"\n{version}." not in subprocess.getoutput(f"{UWSGI} --python-version"):
        pytest.skip(f"There is no uWSGI for Python {version}. Debian: uwsgi-plugin-python3.")
    env, options = {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}, {}
    if kind == "seaweed":
        server = request.getfixturevalue(kind)
        env, options = server.env | {"BUQUET_URL": server.url()}, {"endpoint_url": server.endpoint}
    libraries = [str(REPO), *(each for each in sys.path if each.endswith("site-packages"))]
    (tmp_path / "shop.py").write_text(SITE)
    [port] = free_ports(1)
    command = f"{UWSGI} --http-socket 127.0.0.1:{port} --module shop --need-app --die-on-term"
    command += " --master --processes 4 --threads 2 --disable-logging"

    def visit(number):
        with urlopen(f"http://127.0.0.1:{port}/{number}", timeout=60) as response:
            return response.read()

    environment = os.environ | env | {"PYTHONPATH": os.pathsep.join(libraries)}
    with subprocess.Popen(command.split(), cwd=tmp_path, env=environment) as uwsgi:
        await_true(lambda: not is_free(port))
        with ThreadPoolExecutor(16) as visitors:
            processes = set(visitors.map(visit, range(1, 200)))
        uwsgi.terminate()

    assert len(processes) == 4
    with connect(env["BUQUET_URL"], **options) as queue:
        assert sorted(task.input["number"] for task in queue.list()) == list(range(200))
