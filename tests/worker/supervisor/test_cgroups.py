"""Cgroup handling, tested against a fake cgroup tree of regular files."""

import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from taskd.core.tasks.spec import Outcome
from taskd.util.system import subprograms
from taskd.worker.runner.start_message import process_limits
from taskd.worker.supervisor.cgroups import CgroupTree, set_up_delegated_tree
from taskd.worker.supervisor.messages import CommandLine, ProcessLimits
from taskd.worker.supervisor.shim.command import NotStarted, start_process
from tests.support.runner_harness import CommandHarness
from tests.worker.supervisor import cgroup_supervisor
from tests.worker.supervisor.cgroup_supervisor import FakeCgroupFs


@pytest.fixture
def cgroup_fs(tmp_path: Path) -> Iterator[FakeCgroupFs]:
    (tmp_path / "removed").mkdir()
    cgroup_fs = FakeCgroupFs(tmp_path / "cgroup")
    with cgroup_fs.installed():
        cgroup_fs.create_group("")
        yield cgroup_fs


def _mark_delegated(path: Path) -> None:
    try:
        os.setxattr(path, "user.delegate", b"1")
    except OSError:
        pytest.skip("this file system does not support extended attributes")


def test_limits_are_derived_from_resource_requests() -> None:
    assert process_limits({"memory": (256 << 20) * 1000, "cpus": 1500, "pids": 20_000}) == ProcessLimits(
        256 << 20, 1.5, 20
    )
    assert process_limits({"cpus": 500}) == ProcessLimits(cpus=0.5)
    assert process_limits({"gpus": 1000, "cpus": 0}) is None


def test_root_cgroup_of_container_is_used_as_parent_of_task_cgroups(cgroup_fs: FakeCgroupFs) -> None:
    cgroups = cgroup_fs.delegated()
    assert isinstance(cgroups, CgroupTree)
    assert cgroups.controllers == {"cpu", "memory", "pids"}
    assert (cgroup_fs.root / "daemon" / "cgroup.procs").read_text() == str(os.getpid())
    assert (cgroup_fs.root / "cgroup.subtree_control").read_text() == "+cpu +memory +pids"


def test_delegated_systemd_cgroup_is_used_and_stale_task_cgroups_are_killed(cgroup_fs: FakeCgroupFs) -> None:
    unit = cgroup_fs.create_group("system.slice/taskd.service")
    assert "is not delegated" in str(cgroup_fs.delegated())
    _mark_delegated(unit)
    os.makedirs(unit / "tasks/attempt-old")
    cgroups = cgroup_fs.delegated()
    assert isinstance(cgroups, CgroupTree)
    assert cgroups.path == unit / "tasks"
    cgroups.clear()
    assert cgroup_fs.read_removed("attempt-old", "cgroup.kill") == "1"


def test_restarted_daemon_finds_cgroup_of_its_systemd_unit(cgroup_fs: FakeCgroupFs) -> None:
    unit = cgroup_fs.create_group("system.slice/taskd.service")
    _mark_delegated(unit)
    cgroup_fs.create_group("system.slice/taskd.service/daemon")
    cgroups = cgroup_fs.delegated()
    assert isinstance(cgroups, CgroupTree)
    assert cgroups.path == unit / "tasks"


def test_cgroups_that_are_not_delegated_are_left_alone(cgroup_fs: FakeCgroupFs, tmp_path: Path) -> None:
    before = sorted(cgroup_fs.root.rglob("*"))
    (cgroup_fs.root / "cgroup.procs").write_text(f"{os.getpid()}\n1\n")
    assert "shared with other processes" in str(cgroup_fs.delegated())
    (cgroup_fs.root / "cgroup.procs").write_text("")
    (cgroup_fs.root / "cgroup.controllers").write_text("cpuset io\n")
    assert "none of the controllers" in str(cgroup_fs.delegated())
    (cgroup_fs.root / "cgroup.type").unlink()
    assert "taskd may not manage the machine's root" in str(cgroup_fs.delegated())
    (cgroup_fs.root / "cgroup.controllers").unlink()
    assert "no cgroup v2" in str(cgroup_fs.delegated())
    cgroup_fs.membership.write_text("12:pids:/x\n")
    assert "no cgroup v2" in str(cgroup_fs.delegated())
    assert "no cgroups" in str(set_up_delegated_tree(cgroup_fs.root, tmp_path / "none"))
    assert not set(cgroup_fs.root.rglob("*")) - set(before)


def test_cgroup_name_rejects_path_traversal(tmp_path: Path) -> None:
    groups = CgroupTree(tmp_path, frozenset())
    groups.create_for_attempt("a", ProcessLimits(), cpus_are_shared=False)
    with pytest.raises(OSError, match="cannot be the name"):
        groups.create_for_attempt("a/../elsewhere", ProcessLimits(), cpus_are_shared=False)


def test_shared_cpus_use_weight_instead_of_quota(cgroup_fs: FakeCgroupFs) -> None:
    cgroups = cgroup_fs.delegated()
    assert isinstance(cgroups, CgroupTree)
    strict = cgroups.create_for_attempt("x", ProcessLimits(cpus=0.001), cpus_are_shared=False)
    assert (strict.path / "cpu.max").read_text() == "1000 100000", "the kernel's minimum quota"
    shared = cgroups.create_for_attempt("y", ProcessLimits(cpus=0.001), cpus_are_shared=True)
    assert (shared.path / "cpu.weight").read_text() == "1"
    assert (shared.path / "cpu.max").read_text() == "max 100000\n"


# -- Tasks -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def supervised(cgroup_fs: FakeCgroupFs, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory for a supervisor that uses the fake cgroup tree.

    The supervisor must be exec'd. In a fork of this process, libuv would close two file descriptors by number on every
    further fork, and in a shim those numbers belong to a task's files.
    """
    monkeypatch.setitem(subprograms.PROGRAMS, "supervisor", cgroup_supervisor.__name__)
    monkeypatch.setenv(cgroup_supervisor.ROOT_VARIABLE, str(cgroup_fs.root))
    return directory


async def test_task_with_limits_runs_in_its_cgroup(cgroup_fs: FakeCgroupFs, supervised: Path) -> None:
    async with CommandHarness(supervised) as harness:
        resources = {"memory": (64 << 20) * 1000, "cpus": 2000, "pids": 10_000}
        key = harness.start("sh", "-c", "echo $0 $1; exit 5", "zero", "one two", resources=resources)
        finished = await harness.wait_finished(key)
        assert (finished.report.error, finished.report.warnings, finished.report.stderr_tail) == (None, (), b"")
        assert (finished.outcome, finished.report.exit_code) == (Outcome.EXIT_NONZERO, 5)
        assert finished.stdout == "zero one two\n", finished.report
        assert finished.report.cpu_s == 2.5
        expected = {
            "cgroup.procs": "0",  # The task moves itself.
            "memory.max": str(64 << 20), "memory.swap.max": "0", "memory.oom.group": "1",
            "cpu.weight": "200", "cpu.max": "200000 100000", "pids.max": "10",
        }  # fmt: skip
        assert {name: cgroup_fs.read_removed(f"attempt-{key.fence}", name) for name in expected} == expected
        assert (await harness.run("true")).outcome is Outcome.OK
        assert len(os.listdir(cgroup_fs.removed)) == 1, "a task without resource requests gets no cgroup"

        key = harness.start("sleep", "1000", resources=resources)
        await harness.wait_started(key)
        harness.runner.kill(key)
        assert (await harness.wait_finished(key)).outcome is Outcome.SIGNAL
        assert cgroup_fs.read_removed(f"attempt-{key.fence}", "cgroup.kill") == "1"


async def test_task_in_cgroup_reports_cause_of_oom_kill_or_spawn_failure(
    cgroup_fs: FakeCgroupFs, supervised: Path
) -> None:
    resources = {"memory": 1 << 40}
    async with CommandHarness(supervised) as harness:
        script = f"cd {cgroup_fs.root}/attempt-*; echo 'oom_kill 1' > memory.events; kill -KILL $$"
        assert (await harness.run(shell=script, resources=resources)).outcome is Outcome.OOM
        missing = await harness.run("no-such-program", resources=resources)
        nowhere = await harness.run("true", cwd="/no/such/dir", resources=resources)
        assert {missing.outcome, nowhere.outcome} == {Outcome.SPAWN_FAILED}
        assert "no program 'no-such-program'" in missing.error.message
        assert "cannot enter the working directory" in nowhere.error.message
        assert len(os.listdir(cgroup_fs.removed)) == 3
        shutil.rmtree(cgroup_fs.root)
        assert "attempt-" in (await harness.run("true", resources=resources)).error.message


@pytest.mark.parametrize("number", [errno.EACCES, errno.ENODEV, errno.EBADF, errno.EOPNOTSUPP])
def test_failure_to_join_cgroup_reports_reason(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with open(os.devnull, "r+b") as null, monkeypatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=OSError(number, os.strerror(number))))
        with pytest.raises(NotStarted) as caught:
            start_process(CommandLine(("true",), {}), {}, [null.fileno()] * 3, cgroup=null.fileno())
    error = caught.value.error
    assert error.type == "NoControlGroup"
    assert os.strerror(number) in error.message
    assert ("Linux 5.16" in error.message) == (number == errno.EACCES)


def test_tty_setup_failure_is_not_reported_as_cgroup_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "isatty", lambda _: True)
    with open(os.devnull, "r+b") as null, pytest.raises(NotStarted) as caught:
        start_process(CommandLine(("true",), {}), {}, [null.fileno()] * 3, cgroup=null.fileno())
    assert caught.value.error.type == "NoTerminal"
