"""The self-contained executable, in a chroot with only libc and zlib and no Python.

The build takes almost a minute, so the tests use the output of `make binary`, which .ci/run runs first.
"""

import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.version import VERSION
from tests.packaging.bare_root import BareDaemon, BareRoot
from tests.support.cluster import eventually

ROOT = Path(__file__).parents[2]
FILE, FOLDER = ROOT / "dist" / "taskd", ROOT / "dist" / "taskd-folder"

HANDLERS = """
import multiprocessing, os, sqlite3, ssl, sys, zoneinfo
import xml.etree.ElementTree as tree
from taskd import task

@task("describe")
def describe(name: str) -> dict:
    root = tree.fromstring("<a><b/></a>")
    two = sqlite3.connect(":memory:").execute("SELECT 1 + 1").fetchone()[0]
    return {"hello": name, "uid": os.getuid(), "two": two, "tag": root[0].tag, "names": sorted(os.environ)}

def square(number: int) -> int:
    return number * number

@task("squares")
def squares(numbers: list[int]) -> list[int]:
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        spawned = pool.map(square, numbers)
    with multiprocessing.Pool(2) as pool:  # uses a fork server
        assert pool.map(square, numbers) == spawned
    return spawned
"""


TASKS_UID = 4242


def install_handlers(root: BareRoot) -> dict[str, str]:
    """Write HANDLERS into the chroot and return the worker settings that load them."""
    modules = root.path / "work" / "modules"
    modules.mkdir()
    (modules / "mine.py").write_text(HANDLERS)
    return {"TASKD_WORKER_HANDLERS": "mine", "TASKD_WORKER_HANDLER_PATH": "/work/modules"}


def skip_reason() -> str:
    """Return why the tests cannot run here, or an empty string if they can."""
    if not (FILE.exists() and FOLDER.exists()):
        return "dist/taskd is missing: run make binary"
    newest = max(path.stat().st_mtime for path in (ROOT / "taskd").rglob("*") if path.suffix in (".py", ".sql"))
    if FILE.stat().st_mtime < newest:
        return "dist/taskd is older than the code: run make binary"
    if sys.platform != "linux" or os.geteuid() != 0:
        return "chroot requires root"
    return ""


pytestmark = pytest.mark.skipif(bool(skip_reason()), reason=skip_reason())


@pytest.fixture(params=["file", "folder"])
def root(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BareRoot]:
    """A bare root with the executable in it."""
    bare = BareRoot(tmp_path / "root")
    try:
        program = bare.path / "usr/bin/taskd"
        if request.param == "file":
            shutil.copy2(FILE, program)
        else:
            shutil.copytree(FOLDER, bare.path / "opt", symlinks=True)
            program.symlink_to("/opt/taskd")
        yield bare
    finally:
        bare.close()


def test_binary_works_without_python(root):
    assert root.taskd("--version").stdout == f"taskd {VERSION}\n"
    daemon = BareDaemon(root, install_handlers(root))
    try:
        daemon.start()
        unpacked = sorted(os.listdir(root.path / "tmp"))
        assert len(unpacked) <= 2  # Only the supervisor unpacks its own files, because it outlives the daemon.
        assert "before the upgrade" not in daemon.log.read_text()

        submitted = root.taskd("submit", "-q", "--", "/usr/bin/taskd", "--version")
        assert submitted.returncode == 0, submitted.stderr
        assert daemon.wait([submitted.stdout.strip()])[submitted.stdout.strip()]["state"] == "succeeded"
        run_result = root.taskd("run", "--", "/usr/bin/taskd", "--version")
        assert (run_result.returncode, run_result.stdout) == (0, f"taskd {VERSION}\n"), run_result.stderr
        assert root.taskd("run", "--", "/usr/bin/taskd", "nonsense").returncode == 2

        described = root.taskd("submit", "--type", "describe", "--params", '{"name": "Ada"}', "--wait", "--json")
        assert described.returncode == 0, described.stderr + daemon.log.read_text()
        result = json.loads(described.stdout)["result"]
        assert (result["hello"], result["two"], result["tag"]) == ("Ada", 2, "b")
        assert not [name for name in result["names"] if name.startswith(("LD_", "_PYI"))]

        squared = root.taskd("submit", "--type", "squares", "--params", '{"numbers": [1, 2, 3]}', "--wait", "--json")
        assert squared.returncode == 0, squared.stderr
        assert json.loads(squared.stdout)["result"] == [1, 4, 9]
    finally:
        assert daemon.stop() == 0
    assert os.listdir(root.path / "tmp") == []


@pytest.mark.parametrize("root", ["file"], indirect=True)
def test_binary_runs_handlers_as_task_user_and_stops_when_pyinstaller_loader_is_killed(root):
    """The task user cannot read the files that root unpacked, so its processes unpack their own under a separate
    loader.
    """
    (root.path / "etc").mkdir()
    (root.path / "etc/passwd").write_text(f"root:x:0:0::/:/bin/sh\ntasks:x:{TASKS_UID}:{TASKS_UID}::/tmp:/bin/sh\n")
    (root.path / "etc/group").write_text(f"root:x:0:\ntasks:x:{TASKS_UID}:\n")
    daemon = BareDaemon(root, {**install_handlers(root), "TASKD_WORKER_TASK_USER": "tasks"})
    daemon.start()
    described = root.taskd("submit", "--type", "describe", "--params", '{"name": "Ada"}', "--wait", "--json")
    assert described.returncode == 0, described.stderr + daemon.log.read_text()
    assert json.loads(described.stdout)["result"]["uid"] == TASKS_UID
    assert daemon.process is not None
    children = Path(f"/proc/{daemon.process.pid}/task/{daemon.process.pid}/children").read_text().split()
    assert len(children) == 1
    os.kill(daemon.process.pid, signal.SIGKILL)
    daemon.wait_exit()
    eventually(lambda: not Path(f"/proc/{children[0]}").exists())
    assert "stopped" in daemon.log.read_text()
