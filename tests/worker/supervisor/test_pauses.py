"""Each snapshot is a point-in-time image of a running program's files, and the program does not notice being paused."""

import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from taskd.core.tasks.spec import ResumePlan
from taskd.errors import TaskdError
from taskd.files.staging import FileTransfer
from taskd.util.system import linux
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.cgroups import Cgroup
from taskd.worker.supervisor.shim import pause, snapshotter
from taskd.worker.supervisor.shim.pause import CgroupFreezer, PauseController, SignalFreezer
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from tests.support import writers
from tests.support.cluster import eventually
from tests.support.snapshots import DirectoryStore, SnapshotSandbox, content_of_tree, new_cgroup


class Shim:
    """Runs a test in a separate process, so that it can pause all of its descendants."""

    def __init__(self, group: Cgroup | None) -> None:
        self._group = group

    def run(self, test: Callable[[PauseController], None]) -> None:
        process = multiprocessing.get_context("fork").Process(target=self._run, args=(test,))
        process.start()
        process.join()
        assert process.exitcode == 0

    def start(self, *argv: str, **options: Any) -> subprocess.Popen[bytes]:
        joining = () if self._group is None else ("sh", "-c", 'echo 0 >"$0/cgroup.procs"; exec "$@"', self._group.path)
        return subprocess.Popen([*joining, *argv], stdout=subprocess.PIPE, process_group=0, **options)

    def _run(self, test: Callable[[PauseController], None]) -> None:
        os.setsid()
        linux.prctl(linux.PR_SET_CHILD_SUBREAPER, 1)
        group = self._group
        try:
            test(
                PauseController(
                    CgroupFreezer(group.open_freezer() or -1, str(group.path)) if group else SignalFreezer()
                )
            )
        finally:
            with suppress(ChildProcessError):
                while True:
                    process_tree.signal_groups(process_tree.descendants(), signal.SIGKILL)
                    os.wait()


@pytest.fixture(params=["signals", "group"])
def shim(request: pytest.FixtureRequest) -> Iterator[Shim]:
    if request.param == "signals":
        yield Shim(None)
        return
    with new_cgroup() as path:
        yield Shim(Cgroup(path))


@pytest.mark.parametrize(
    ("seed", "copies"), [(0, 15), *(pytest.param(seed, 100, marks=pytest.mark.slow) for seed in range(1, 6))]
)
def test_each_snapshot_is_a_consistent_directory_state(shim: Shim, tmp_path: Path, seed: int, copies: int) -> None:
    def test(pauses: PauseController) -> None:
        store = DirectoryStore(tmp_path / "store")
        sandbox_root = SnapshotSandbox(Path(home), store)
        sandbox_root.prepare()
        program = shim.start(sys.executable, writers.__file__, str(seed), cwd=sandbox_root.work)
        assert program.stdout is not None
        assert program.stdout.readline()
        for _ in range(copies):
            sandbox_root.chunks.discard_stale_packs(store)
            sandbox_root.capture.read_ahead(store)
            with pauses.paused():
                expected = content_of_tree(sandbox_root.root)
                sandbox_root.capture.capture()
                sandbox_root.capture.require_unchanged()
            store.keep_only(snapshot := sandbox_root.capture.store(store))
            restored = SnapshotSandbox(tmp_path / "restored", store)
            restored.prepare(snapshot.index_name)
            assert content_of_tree(restored.root) == expected
            number = writers.assert_consistent_snapshot(restored.work, seed)
            shutil.rmtree(tmp_path / "restored")
        assert number > 1

    with tempfile.TemporaryDirectory(dir="/dev/shm" if seed == 1 else tmp_path) as home:
        shim.run(test)


JOBS = "for i in $(seq 20); do sh -c 'sleep 0.01; echo in' | cat; echo after $?; done"
IN_TERMINAL = "import pty, sys; pty.spawn(sys.argv[1:])"
MPI = ("--allow-run-as-root", "--oversubscribe", "-n", "2")


@pytest.mark.parametrize(
    "argv",
    [
        pytest.param(("bash", "-c", f"set -m; {JOBS}"), id="job control"),
        pytest.param((sys.executable, "-c", IN_TERMINAL, "bash", "--norc", "-ic", JOBS), id="terminal"),
        pytest.param(("mpirun.openmpi", *MPI, "sh", "-c", "sleep 1; echo done"), id="Open MPI", marks=pytest.mark.slow),
        pytest.param(("mpirun.mpich", "-n", "2", "sh", "-c", "sleep 1; echo done"), id="MPICH", marks=pytest.mark.slow),
    ],
)
def test_pausing_program_for_snapshots_does_not_change_its_output_or_exit_code(
    shim: Shim, argv: tuple[str, ...]
) -> None:
    if not shutil.which(argv[0]):
        pytest.skip(f"needs {argv[0]}")

    def test(pauses: PauseController) -> None:
        unpaused_output = shim.start(*argv, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT).communicate()
        program = shim.start(*argv, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT)
        while program.poll() is None:
            with suppress(TaskdError), pauses.paused():  # The program may join its group during the first pause.
                time.sleep(0.005)
            time.sleep(0.01)
        assert (program.communicate(), program.returncode) == (unpaused_output, 0)

    shim.run(test)


@pytest.mark.parametrize(
    "argv",
    [
        pytest.param(("script", "-qec", "sh job", "/dev/null"), id="script"),
        pytest.param(("gdb", "-batch", "-ex", "run", "--args", "sh", "job"), id="gdb", marks=pytest.mark.slow),
    ],
)
def test_snapshot_pause_is_refused_for_program_running_under_script_or_gdb(
    tmp_path: Path, argv: tuple[str, ...]
) -> None:
    if not shutil.which(argv[0]):
        pytest.skip(f"needs {argv[0]}")
    shim = Shim(None)
    (tmp_path / "job").write_text("touch started; read line; echo got $line")

    def test(pauses: PauseController) -> None:
        program = shim.start(*argv, stdin=subprocess.PIPE, cwd=tmp_path)
        eventually((tmp_path / "started").exists)
        with pytest.raises(TaskdError, match=f"`{argv[0]}` cannot be paused"), pauses.paused():
            pass
        assert b"got this" in program.communicate(b"this\n")[0]

    shim.run(test)


def test_process_suspended_by_user_stays_suspended_after_snapshot_pause(shim: Shim) -> None:
    def test(pauses: PauseController) -> None:
        program = shim.start("sh", "-c", "kill -STOP $$")
        os.waitpid(program.pid, os.WUNTRACED)
        with pauses.paused():
            pass
        eventually(lambda: process_tree.is_stopped(program.pid))
        assert program.poll() is None

    shim.run(test)


def test_snapshot_pause_exceeding_time_limit_resumes_program_and_raises(shim: Shim) -> None:
    def test(pauses: PauseController) -> None:
        program = shim.start("sh", "-c", "echo; cat", stdin=subprocess.PIPE)
        assert program.stdout is not None
        program.stdout.readline()
        pause.PAUSE_S_MAX = 0.0

        def hang_in_pause() -> None:
            with pauses.paused():
                pauses.unpause_if_overdue()
                assert program.communicate(b"alive")[0] == b"alive"

        with pytest.raises(TaskdError, match="one-minute pause"):
            hang_in_pause()

    shim.run(test)


SAVER = """
import itertools, sys, threading, time
def log():
    with open("train.txt", "a", buffering=1) as file:
        while True:
            print("a line", file=file)
            time.sleep(0.01)
threading.Thread(target=log).start()
kept_open = open("model", "wb", buffering=0) if sys.argv[1] == "kept open" else None
for step in itertools.count():
    file = kept_open or open("model", "wb", buffering=0)
    file.seek(0)
    for piece in range(10):
        file.write(bytes([step % 256]))
        time.sleep(0.03)
    kept_open or file.close()
    print(flush=True)
    time.sleep(2.7)
"""


@pytest.mark.slow
@pytest.mark.parametrize("way", ["opened for each save", "kept open"])
def test_snapshots_rarely_capture_half_written_checkpoint_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    shim = Shim(None)
    store = DirectoryStore(tmp_path / "store")
    monkeypatch.setattr(snapshotter, "SnapshotUpload", lambda *_: store)
    for name, value in {
        "SNAPSHOT_INTERVAL_S": 0.13,
        "SAMPLE_INTERVAL_S": 0.05,
        "SNAPSHOT_SHARE": 1.0,
        "SAMPLE_SHARE": 1.0,
    }.items():
        monkeypatch.setattr(snapshotter, name, value)

    def test(pauses: PauseController) -> None:
        sandbox_root = SnapshotSandbox(tmp_path / "first", store)
        sandbox_root.prepare()
        program = shim.start(sys.executable, "-c", SAVER, way, cwd=sandbox_root.work)
        assert program.stdout is not None
        program.stdout.readline()
        transfer = FileTransfer("", "", resume=ResumePlan("", "beginning", ""))
        task_snapshotter = snapshotter.Snapshotter(
            AttemptDirectory(str(tmp_path), str(sandbox_root.root)), transfer, sandbox_root.index, {}, pauses, bytes
        )
        task_snapshotter.start()
        task_snapshotter.on_command_started()
        indexes = {}
        while len(indexes) < 100:
            snapshot = eventually(
                lambda: (
                    task_snapshotter.latest
                    if task_snapshotter.latest and task_snapshotter.latest not in indexes
                    else None
                )
            )
            indexes[snapshot] = snapshot.index
        task_snapshotter.join()
        torn = 0
        for number, index in enumerate(indexes.values()):
            restored = SnapshotSandbox(tmp_path / str(number), store)
            restored.prepare(index)
            model = (restored.work / "model").read_bytes()
            torn += len(model) < 10 or len(set(model)) > 1
        print(f"{torn} of {len(indexes)} snapshots interrupted a save")
        assert torn <= 1

    shim.run(test)
