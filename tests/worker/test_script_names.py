"""A function's tasks run whether its file was started as a script or imported."""

import sys
from types import ModuleType

import pytest

from buquet import Worker, connect

SOURCE = """
from buquet import Registry
tasks = Registry()

@tasks.task
def add():
    return __name__

if __name__ == "__main__":
    pass
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def load(name, folder="shop", source=SOURCE):
        path = tmp_path / folder / "jobs.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(source)
        path.with_name("__init__.py").touch()
        module = ModuleType(name)
        module.__file__ = str(path)
        monkeypatch.setitem(sys.modules, name, module)
        exec(compile(source, path, "exec"), vars(module))
        return module

    return load


@pytest.mark.parametrize("producer", ["__main__", "__mp_main__", "jobs", "shop.jobs"])
@pytest.mark.parametrize("consumer", ["__main__", "jobs", "shop.jobs"])
def test_a_task_runs_however_either_process_was_started(load, producer, consumer):
    queue = connect("memory:")
    task = queue.submit(load(producer).add.task_type)

    Worker(queue, load(consumer).tasks).drain()

    assert queue.get(task.id).result() == consumer


def test_ambiguous_script_task_type_stays_pending(load):
    queue = connect("memory:")
    task = queue.submit("jobs.add")
    shop, bank = load("shop.jobs").tasks, load("bank.jobs", "bank").tasks
    no_script = load("lib.jobs", "lib", SOURCE.partition("if __name__")[0]).tasks

    Worker(queue, shop, bank).drain()
    Worker(queue, no_script).drain()
    assert queue.get(task.id).status == "pending"

    owner = Worker(queue, shop)
    owner.task("jobs.add")(lambda input: "named")
    owner.drain()
    assert queue.get(task.id).result() == "named"


def test_a_script_may_import_the_file_beside_it(load, tmp_path):
    queue = connect("memory:")
    task = queue.submit("jobs.add")
    jobs = load("shop.jobs", source=SOURCE.partition("if __name__")[0])
    (tmp_path / "shop" / "send.py").write_text("from jobs import add")

    Worker(queue, jobs.tasks).drain()

    assert queue.get(task.id).result() == "shop.jobs"


def test_a_pause_covers_the_other_names(load):
    queue = connect("memory:")
    task = queue.submit("jobs.add")
    queue.pause("shop.jobs.add")

    Worker(queue, load("shop.jobs").tasks).drain()

    assert queue.get(task.id).status == "pending"
