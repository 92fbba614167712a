"""`python` tasks on real daemons: the module archive, and which process unpickles data."""

import io
import sys
import zipfile
from pathlib import Path
from typing import Any

from taskd import Client, Executor
from tests.support.cluster import Cluster
from tests.support.function_tasks import work_param


class UnpickleTracer:
    """Logs the command line of each process that unpickles it."""

    def __init__(self, log: Path) -> None:
        self.log = log

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (
            f"with open({str(self.log)!r}, 'a') as log: log.write(open('/proc/self/cmdline').read() + chr(10))",
        )


def run(cluster: Cluster, call: str, members: dict[str, str]) -> dict[str, Any]:
    """Evaluate `call` in a task, with `members` as its module archive, and return the result.

    All calls use the same executor ID.
    """
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, text in {"roots.json": '{"/project": 0}', **members}.items():
            archive.writestr(name, text)
    with Client(cluster.head.socket) as client:
        modules = client.files.store(content.getvalue())
    params = {"python": sys.executable, "executor": "1" * 32, "modules": modules, "work": work_param(call)}
    [task] = cluster.head.submit({"type": "python", "params": params, "send": [modules]})
    return cluster.head.wait([task])[task]


def test_task_imports_updated_user_module_instead_of_cached_version(shared: Cluster) -> None:
    for text in ("first", "second"):
        result = run(shared, "{}[__import__('ours').text]", {"project/ours.py": f"text = {text!r}"})
        assert result["error"]["message"] == repr(text)


def test_module_archive_rejects_path_traversal(shared: Cluster) -> None:
    result = run(shared, "1", {"../escaped.py": ""})
    assert "contains a path outside its root: '../escaped.py'" in result["error"]["message"]


def test_only_task_process_unpickles_arguments(shared: Cluster, tmp_path: Path) -> None:
    log = tmp_path / "readers"
    with Executor(socket=shared.head.socket, ship=False) as executor:
        executor.submit(bool, UnpickleTracer(log)).result()
    [reader] = log.read_text().splitlines()
    assert "exec(compile" in reader
