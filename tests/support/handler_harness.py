"""Test harness for a handler pool: starts calls, records their events and waits for them."""

import os
import pwd
import subprocess
import sys
import sysconfig
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.protocol.messages import AttemptKey
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.handlers.child import Child
from taskd.worker.runner.handlers.pool import HandlerPool
from tests.support.conda import conda_python, conda_skip_reason
from tests.support.runner_harness import (
    USER,
    AttemptRecorder,
    FinishedAttempt,
    new_key,
    process_exists,
    supervisor_client,
    traversable_directory,
    until,
)

MODULES = Path(__file__).parents[1] / "worker/runner/modules"


class HandlerHarness(AttemptRecorder):
    """A pool with the handlers of modules/staged.py."""

    def __init__(
        self,
        directory: Path,
        processes: int = 1,
        modules: tuple[str, ...] = ("staged",),
        *,
        user: str = "",
        **settings: Any,
    ) -> None:
        super().__init__()
        self.context = WorkerContext(directory, str(directory / "taskd.sock"), uuid.uuid4().hex)
        self.supervisor = supervisor_client(self.context, user)
        self.processes = processes
        self.pool = HandlerPool(
            self.context, self.on_progress, self.supervisor, processes=processes, modules=modules, path=[str(MODULES)],
            **settings,
        )  # fmt: skip

    async def __aenter__(self) -> HandlerHarness:
        await self.supervisor.open()
        await self.pool.open()
        await self.pool.load(lambda: None)
        await self.wait_for_full_pool()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.pool.close()
        await self.supervisor.close()

    async def reset(self) -> HandlerHarness:
        """Clear whatever an earlier test left behind, and return self."""
        for child in self.pool._process_manager.children:
            for launch in tuple(child.outstanding.values()):
                self.pool.kill(launch.key)
        await until(lambda: not any(child.outstanding for child in self.pool._process_manager.children))
        await self.wait_for_full_pool()
        self.clear()
        return self

    def launch_request(self, type: str, **params: Any) -> LaunchRequest:
        return LaunchRequest(new_key(), TaskSpec(type=type, params=msgspec.json.encode(params)))

    def start(self, type: str, **params: Any) -> AttemptKey:
        launch = self.launch_request(type, **params)
        self.pool.start([launch])
        return launch.key

    def start_all(self, *launches: LaunchRequest) -> list[AttemptKey]:
        """Start calls in one batch, in order."""
        self.pool.start(list(launches))
        return [launch.key for launch in launches]

    async def run(self, type: str, **params: Any) -> FinishedAttempt:
        """Run a call to completion."""
        return await self.wait_finished(self.start(type, **params))

    async def result(self, type: str, **params: Any) -> Any:
        """Run a call and return its decoded result."""
        return result_of(await self.run(type, **params))

    @property
    def children(self) -> list[Child]:
        """The handler processes that accept calls."""
        return [child for child in self.pool._process_manager.children if child.can_accept_calls]

    @property
    def pids(self) -> set[int]:
        return {child.pid for child in self.children}

    async def wait_for_full_pool(self) -> None:
        """Wait until the pool has exactly the configured number of processes, all accepting calls."""
        if self.pool.handlers:
            await until(lambda: len(self.children) == self.processes == len(self.pool._process_manager.children))


def result_of(end: FinishedAttempt) -> Any:
    assert end.outcome is Outcome.OK, (end.outcome, end.report)
    return msgspec.json.decode(end.report.result)


async def wait_until_gone(*pids: int) -> None:
    await until(lambda: not any(map(process_exists, pids)))


def _can_run(python: str) -> bool:
    """Whether the task user can run this interpreter and import taskd."""
    code = f"import sys; sys.path.append({str(MODULES.parents[3])!r}); import taskd.worker.runner.handlers.process"
    account = pwd.getpwnam(USER)
    try:
        completed = subprocess.run(
            [python, "-P", "-c", code], user=account.pw_uid, group=account.pw_gid, extra_groups=[], cwd="/",
            capture_output=True, check=False,
        )  # fmt: skip
    except PermissionError:
        return False
    return completed.returncode == 0


@contextmanager
def world_executable_python() -> Iterator[None]:
    """Point `sys.executable` at a Python that any user can run; a checkout's interpreter is often private."""
    if _can_run(sys.executable):
        yield
        return
    if reason := conda_skip_reason():
        pytest.skip(f"user {USER} cannot run {sys.executable}, and {reason}")
    version = sysconfig.get_python_version()
    python = conda_python(version, os.uname().machine) / "bin/python3"
    with traversable_directory() as directory, pytest.MonkeyPatch.context() as patch:
        subprocess.run([python, "-m", "venv", "--without-pip", directory / "venv"], check=True)
        packages = directory / f"venv/lib/python{version}/site-packages"
        (packages / "ours.pth").write_text(f"{sysconfig.get_path('purelib')}\n{MODULES.parents[3]}\n")
        directory.chmod(0o755)
        if not _can_run(str(directory / "venv/bin/python")):
            pytest.skip(f"user {USER} cannot read the taskd sources")
        patch.setattr(sys, "executable", str(directory / "venv/bin/python"))
        yield
