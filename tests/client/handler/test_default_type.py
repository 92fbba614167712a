"""A handler's default task type must match what the worker advertises, however the client program is started."""

import subprocess
import sys
from pathlib import Path

import pytest

MODULE = """
import functools, multiprocessing, sys
from taskd import task

@task
def total(): ...

@task(retries=1)
@functools.cache
def wrapped(): ...

class Orders:
    @staticmethod
    @task
    def method(): ...

def make():
    @task
    def nested(): ...
    return nested

nested = make()

@task("given")
def named(): ...

HANDLERS = [total, wrapped, Orders.method, nested, named]

def show():
    print(*(handler.task_type for handler in HANDLERS))

if __name__ == "__main__":
    if sys.argv[1:] == ["spawn"]:
        multiprocessing.get_context("spawn").Process(target=show).start()
    else:
        show()
"""
WORKER_SCRIPT = "import sys; from taskd.client.handler.declaration import load; print(*load(sys.argv[1:])[0])"
WITH_HANDLERS = ("app.py", "shop/tasks.py", "shop/__main__.py", "shop/mail/__init__.py", "loose/tasks.py")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("my-project")  # Not an importable name, so its __init__.py is ignored.
    others = {"__init__.py": "", "shop/__init__.py": "", "views.py": "from shop.tasks import *\nshow()"}
    for name, text in (dict.fromkeys(WITH_HANDLERS, MODULE) | others).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    (root / "link").symlink_to("shop/tasks.py")
    return root


def run_python(directory: Path, *arguments: str) -> list[str]:
    return subprocess.check_output([sys.executable, *arguments], cwd=directory, text=True).split()


def expected_types(module: str) -> list[str]:
    return [*(f"{module}.{name}" for name in ("total", "wrapped", "method", "nested")), "given"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("directory", "arguments", "module"),
    [
        (".", "shop/tasks.py", "shop.tasks"),
        (".", "shop/tasks.py spawn", "shop.tasks"),
        ("shop", "tasks.py", "shop.tasks"),
        (".", "-m shop.tasks", "shop.tasks"),
        (".", "-m shop.tasks spawn", "shop.tasks"),
        (".", "link", "shop.tasks"),
        (".", "views.py", "shop.tasks"),
        (".", "app.py", "app"),
        (".", "app.py spawn", "app"),
        ("shop", "../app.py", "app"),
        (".", "-m cProfile -o /dev/null app.py", "app"),
        (".", "-m shop", "shop.__main__"),
        (".", "shop", "shop.__main__"),
        (".", "shop/mail/__init__.py", "shop.mail"),
        (".", "-m loose.tasks", "loose.tasks"),
    ],
)
def test_client_and_worker_derive_same_task_type(project: Path, directory: str, arguments: str, module: str) -> None:
    assert run_python(project / directory, *arguments.split()) == expected_types(module)
    assert run_python(project, "-c", WORKER_SCRIPT, module) == expected_types(module)


def test_handlers_can_be_declared_without_source_file(project: Path) -> None:
    assert run_python(project, "-c", MODULE) == expected_types("__main__")


def test_same_function_name_in_two_modules_gives_distinct_task_types(tmp_path: Path) -> None:
    for name in ("shop", "payroll"):
        (tmp_path / f"{name}.py").write_text("from taskd import task\n@task\ndef total(): ...")
    assert run_python(tmp_path, "-c", WORKER_SCRIPT, "shop", "payroll") == ["shop.total", "payroll.total"]
