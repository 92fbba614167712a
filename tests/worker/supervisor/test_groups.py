"""Cgroup handling, tested against a fake cgroup tree of regular files."""

from __future__ import annotations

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
from tests.support.stage import Stage
from tests.worker.supervisor import cgroup_supervisor
from tests.worker.supervisor.cgroup_supervisor import Kernel


@pytest.fixture
def kernel(tmp_path: Path) -> Iterator[Kernel]:
    (tmp_path / "removed").mkdir()
    kernel = Kernel(tmp_path / "cgroup")
    with kernel.installed():
        kernel.group("")
        yield kernel


def _mark(path: Path) -> None:
    try:
        os.setxattr(path, "user.delegate", b"1")
    except OSError:
        pytest.skip("this file system does not support extended attributes")


def test_limits_follow_from_what_a_task_asks_for() -> None:
    assert process_limits({"memory": (256 << 20) * 1000, "cpus": 1500, "pids": 20_000}) == ProcessLimits(
        256 << 20, 1.5, 20
    )
    assert process_limits({"cpus": 500}) == ProcessLimits(cpus=0.5)
    assert process_limits({"gpus": 1000, "cpus": 0}) is None


def test_the_root_cgroup_of_a_container_is_used(kernel: Kernel) -> None:
    cgroups = kernel.delegated()
    assert isinstance(cgroups, CgroupTree)
    assert cgroups.controllers == {"cpu", "memory", "pids"}
    assert (kernel.root / "daemon" / "cgroup.procs").read_text() == str(os.getpid())
    assert (kernel.root / "cgroup.subtree_control").read_text() == "+cpu +memory +pids"


def test_a_delegated_unit_is_used_and_cleared(kernel: Kernel) -> None:
    unit = kernel.group("system.slice/taskd.service")
    assert "is not delegated" in str(kernel.delegated())
    _mark(unit)
    os.makedirs(unit / "tasks/attempt-old")
    cgroups = kernel.delegated()
    assert isinstance(cgroups, CgroupTree)
    assert cgroups.path == unit / "tasks"
    cgroups.clear()
    assert kernel.last("attempt-old", "cgroup.kill") == "1"


def test_a_restarted_daemon_finds_its_unit(kernel: Kernel) -> None:
    unit = kernel.group("system.slice/taskd.service")
    _mark(unit)
    kernel.group("system.slice/taskd.service/daemon")
    cgroups = kernel.delegated()
    assert isinstance(cgroups, CgroupTree)
    assert cgroups.path == unit / "tasks"


def test_cgroups_that_are_not_delegated_are_left_alone(kernel: Kernel, tmp_path: Path) -> None:
    before = sorted(kernel.root.rglob("*"))
    (kernel.root / "cgroup.procs").write_text(f"{os.getpid()}\n1\n")
    assert "shared with other processes" in str(kernel.delegated())
    (kernel.root / "cgroup.procs").write_text("")
    (kernel.root / "cgroup.controllers").write_text("cpuset io\n")
    assert "none of the controllers" in str(kernel.delegated())
    (kernel.root / "cgroup.type").unlink()
    assert "taskd may not manage the machine's root" in str(kernel.delegated())
    (kernel.root / "cgroup.controllers").unlink()
    assert "no cgroup v2" in str(kernel.delegated())
    kernel.membership.write_text("12:pids:/x\n")
    assert "no cgroup v2" in str(kernel.delegated())
    assert "no cgroups" in str(set_up_delegated_tree(kernel.root, tmp_path / "none"))
    assert not set(kernel.root.rglob("*")) - set(before)


def test_the_name_of_a_group_cannot_lead_anywhere_else(tmp_path: Path) -> None:
    groups = CgroupTree(tmp_path, frozenset())
    groups.create_for_attempt("a", ProcessLimits(), cpus_are_shared=False)
    with pytest.raises(OSError, match="cannot be the name"):
        groups.create_for_attempt("a/../elsewhere", ProcessLimits(), cpus_are_shared=False)


def test_idle_processors_are_shared_where_that_is_wished(kernel: Kernel) -> None:
    cgroups = kernel.delegated()
    assert isinstance(cgroups, CgroupTree)
    strict = cgroups.create_for_attempt("x", ProcessLimits(cpus=0.001), cpus_are_shared=False)
    assert (strict.path / "cpu.max").read_text() == "1000 100000", "the kernel's minimum quota"
    shared = cgroups.create_for_attempt("y", ProcessLimits(cpus=0.001), cpus_are_shared=True)
    assert (shared.path / "cpu.weight").read_text() == "1"
    assert (shared.path / "cpu.max").read_text() == "max 100000\n"


# -- Tasks -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def supervised(kernel: Kernel, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory for a supervisor that uses the fake cgroup tree.

    The supervisor must be exec'd. In a fork of this process, libuv would close two file descriptors by number on every
    further fork, and in a shim those numbers belong to a task's files.
    """
    monkeypatch.setitem(subprograms.PROGRAMS, "supervisor", cgroup_supervisor.__name__)
    monkeypatch.setenv(cgroup_supervisor.ROOT_VARIABLE, str(kernel.root))
    return directory


async def test_limited_task_runs_in_its_group(kernel: Kernel, supervised: Path) -> None:
    async with Stage(supervised) as stage:
        resources = {"memory": (64 << 20) * 1000, "cpus": 2000, "pids": 10_000}
        key = stage.start("sh", "-c", "echo $0 $1; exit 5", "zero", "one two", resources=resources)
        end = await stage.end_of(key)
        assert (end.report.error, end.report.warnings, end.report.stderr_tail) == (None, (), b"")
        assert (end.outcome, end.report.exit_code) == (Outcome.EXIT_NONZERO, 5)
        assert end.stdout == "zero one two\n", end.report
        assert end.report.cpu_s == 2.5
        wanted = {
            "cgroup.procs": "0",  # The task moves itself.
            "memory.max": str(64 << 20), "memory.swap.max": "0", "memory.oom.group": "1",
            "cpu.weight": "200", "cpu.max": "200000 100000", "pids.max": "10",
        }  # fmt: skip
        assert {name: kernel.last(f"attempt-{key.fence}", name) for name in wanted} == wanted
        assert (await stage.run("true")).outcome is Outcome.OK
        assert len(os.listdir(kernel.removed)) == 1, "a task without resource requests gets no cgroup"

        key = stage.start("sleep", "1000", resources=resources)
        await stage.start_of(key)
        stage.kind.kill(key)
        assert (await stage.end_of(key)).outcome is Outcome.SIGNAL
        assert kernel.last(f"attempt-{key.fence}", "cgroup.kill") == "1"


async def test_ends_of_limited_tasks_say_why(kernel: Kernel, supervised: Path) -> None:
    resources = {"memory": 1 << 40}
    async with Stage(supervised) as stage:
        script = f"cd {kernel.root}/attempt-*; echo 'oom_kill 1' > memory.events; kill -KILL $$"
        assert (await stage.run(shell=script, resources=resources)).outcome is Outcome.OOM
        missing = await stage.run("no-such-program", resources=resources)
        nowhere = await stage.run("true", cwd="/no/such/dir", resources=resources)
        assert {missing.outcome, nowhere.outcome} == {Outcome.SPAWN_FAILED}
        assert "no program 'no-such-program'" in missing.error.message
        assert "cannot enter the working directory" in nowhere.error.message
        assert len(os.listdir(kernel.removed)) == 3
        shutil.rmtree(kernel.root)
        assert "attempt-" in (await stage.run("true", resources=resources)).error.message


@pytest.mark.parametrize("number", [errno.EACCES, errno.ENODEV, errno.EBADF, errno.EOPNOTSUPP])
def test_a_command_that_cannot_join_its_group_gets_the_reason(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with open(os.devnull, "r+b") as null, monkeypatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=OSError(number, os.strerror(number))))
        with pytest.raises(NotStarted) as refused:
            start_process(CommandLine(("true",), {}), {}, [null.fileno()] * 3, cgroup=null.fileno())
    error = refused.value.error
    assert error.type == "NoControlGroup"
    assert os.strerror(number) in error.message
    assert ("Linux 5.16" in error.message) == (number == errno.EACCES)


def test_a_terminal_that_cannot_be_taken_is_not_blamed_on_the_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "isatty", lambda _: True)
    with open(os.devnull, "r+b") as null, pytest.raises(NotStarted) as refused:
        start_process(CommandLine(("true",), {}), {}, [null.fileno()] * 3, cgroup=null.fileno())
    assert refused.value.error.type == "NoTerminal"
