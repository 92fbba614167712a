"""Client functions in reusable Python processes: process sharing and call outcomes."""

import ast
import os
import pickle
import signal
import sys
import uuid
from base64 import b64decode
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, SubmitDir, TaskSpec
from taskd.protocol.messages import AttemptKey
from taskd.worker.runner import python
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.python import PROGRAM, PythonRunner
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim.lifecycle import LEFTOVERS_S
from tests.support.conda import TIMEOUT_S, conda_python, conda_skip_reason
from tests.support.function_tasks import work_param
from tests.support.runner_harness import (
    USER,
    AttemptRecorder,
    FinishedAttempt,
    needs_root,
    new_key,
    process_exists,
    supervisor_client,
    until,
)

PYTHON = "/usr/bin/python3"  # Every user may run it.


class PythonHarness(AttemptRecorder):
    """A Python runner with two slots. Tasks call `eval` on source strings."""

    def __init__(self, directory: Path, user: str) -> None:
        super().__init__()
        context = WorkerContext(directory, "/run/taskd/taskd.sock", uuid.uuid4().hex)
        self.supervisor = supervisor_client(context, user)
        self.runner = PythonRunner(context, self.on_progress, self.supervisor, ("/nowhere", "key"), 2, "/nowhere")

    def start(
        self, *calls: str, params: dict[str, str] | None = None, initializer: str = "", **spec: Any
    ) -> AttemptKey:
        """Start a task that evaluates the expressions in `calls`."""
        defaults = {"python": PYTHON, "work": work_param(*calls, initializer=initializer)}
        launch = LaunchRequest(
            new_key(), TaskSpec(type="python", params=msgspec.json.encode(defaults | (params or {})), **spec)
        )
        self.runner.start([launch])
        return launch.key

    async def run(self, *calls: str, **options: Any) -> FinishedAttempt:
        return await self.wait_finished(self.start(*calls, **options))

    async def values(self, *calls: str, **options: Any) -> list[Any]:
        """Run a task that must succeed, and return the values of its calls."""
        finished = await self.run(*calls, **options)
        assert finished.outcome is Outcome.OK, finished.report
        return [value for _, value in outcomes(finished)]

    async def pid(self, **options: Any) -> int:
        """Return the PID of the process that runs a task with these options."""
        [pid] = await self.values("__import__('os').getpid()", **options)
        return int(pid)


def outcomes(finished: FinishedAttempt) -> list[tuple[bool, Any]]:
    """Return, per call, whether it returned, and its value or error description."""
    calls = pickle.loads(b64decode(msgspec.json.decode(finished.report.result)["calls"]))
    return [
        (True, pickle.loads(call_result)) if isinstance(call_result, bytes) else (False, call_result)
        for call_result, _ in calls
    ]


@pytest_asyncio.fixture(params=["", pytest.param(USER, marks=needs_root)], ids=["self", USER])
async def stage(request: pytest.FixtureRequest, directory: Path) -> AsyncIterator[PythonHarness]:
    stage = PythonHarness(directory, request.param)
    await stage.supervisor.open()
    yield stage
    await stage.runner.close()
    await stage.supervisor.close()


@pytest.mark.asyncio
@pytest.mark.usefixtures("quick_hangs")
async def test_unresponsive_process_is_replaced_but_busy_one_is_not(stage: PythonHarness) -> None:
    pid = await stage.pid()
    await stage.values("__import__('ctypes').PyDLL(None).sleep(2)")  # This call holds the GIL.
    os.kill(pid, signal.SIGSTOP)
    assert (await stage.run("1")).outcome is Outcome.PREEMPTED
    assert await stage.pid() != pid


@pytest.mark.asyncio
async def test_failed_call_does_not_affect_other_calls_in_task(stage: PythonHarness) -> None:
    finished = await stage.run("6 * 7", "print('half') or 1 / 0", "(lambda: 0)", "'last'")
    assert (finished.outcome, finished.error.type, finished.stdout) == (
        Outcome.EXCEPTION,
        "ZeroDivisionError",
        "half\n",
    )
    (_, first), (_, divided), (is_sendable, unsendable), (_, last) = outcomes(finished)
    exception, kind, message, traceback = divided
    assert (first, last, is_sendable) == (42, "last", False)
    assert "lambda" in unsendable[2]
    assert isinstance(pickle.loads(exception), ZeroDivisionError)
    assert (kind, message) == ("ZeroDivisionError", "division by zero")
    assert 'File "<string>"' in traceback

    finished = await stage.run("__import__('no_such.module')")
    [(_, (exception, *_))] = outcomes(finished)
    for message in (finished.error.message, str(pickle.loads(exception))):
        assert f"no_such is not installed for {PYTHON} on {os.uname().nodename}" in message


@pytest.mark.asyncio
async def test_python_process_is_reused_only_for_tasks_with_same_owner_and_settings(
    stage: PythonHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await stage.pid(owner="ana")
    assert await stage.pid(owner="ana", timeout_s=9.0) == first
    others: list[dict[str, Any]] = [
        {"owner": "ben"}, {"env": {"A": "1"}}, {"secrets": {"A": "2"}}, {"cwd": "/"},
        {"resources": {"memory": 1 << 40}}, {"params": {"executor": "another"}},
    ]  # fmt: skip
    seen = {first}
    for other in others:
        pid = await stage.pid(**{"owner": "ana", **other})
        assert pid not in seen, other
        seen.add(pid)
    await until(lambda: sum(map(process_exists, seen)) == 2)  # One per slot; the others were evicted.

    monkeypatch.setattr(python, "IDLE_S", 0.0)
    last = await stage.pid()
    await until(lambda: not process_exists(last))


@pytest.mark.asyncio
async def test_function_gets_private_copy_of_dependency_results_file(stage: PythonHarness, directory: Path) -> None:
    (original := directory / "results").write_text("one\n")
    params = {
        "python": PYTHON,
        "work": work_param("(path := __import__('os').environ['TASKD_INPUTS'], open(path).read())"),
    }
    spec = TaskSpec("python", params=msgspec.json.encode(params), env={"TASKD_INPUTS": str(original)})
    descriptor = os.open(original, os.O_RDONLY)
    stage.runner.start_with_files(launch := LaunchRequest(new_key(), spec), [descriptor])
    os.close(descriptor)
    [(_, (path, text))] = outcomes(await stage.wait_finished(launch.key))
    assert (path != str(original), text) == (True, "one\n")


@pytest.mark.asyncio
async def test_functions_run_in_the_submit_directory(stage: PythonHarness, directory: Path) -> None:
    here = SubmitDir(str(directory), os.stat(directory).st_ino)
    for owner, is_here in ((stage.supervisor.user, True), ("ben", False)):  # Ben may not be allowed to write there.
        [found] = await stage.values("__import__('os').getcwd()", submit_dir=here, owner=owner)
        assert (found == str(directory)) is is_here


@pytest.mark.asyncio
async def test_process_death_fails_only_its_task(stage: PythonHarness) -> None:
    script = "[print('running', flush=True), __import__('time').sleep(99)]"
    slow, other = stage.start(script), stage.start(script)
    await stage.wait_started(slow)
    await stage.wait_started(other)
    stage.runner.terminate(slow)
    finished = await stage.wait_finished(slow)
    assert (finished.outcome, finished.report.signal) == (Outcome.SIGNAL, 15)
    assert other not in stage.finished
    stage.runner.kill(other)
    assert (await stage.wait_finished(other)).report.signal == 9

    finished = await stage.run("__import__('os')._exit(3)")
    assert (finished.outcome, finished.error.type, finished.report.result) == (
        Outcome.EXIT_NONZERO,
        "ProcessEnded",
        b"",
    )
    finished = await stage.run("1", params={"python": "/no/python"})
    assert finished.outcome is Outcome.SPAWN_FAILED
    assert "/no/python" in finished.error.message


@pytest.mark.asyncio
async def test_initializer_runs_once_per_process(stage: PythonHarness) -> None:
    start = "import sys; sys.started = getattr(sys, 'started', 0) + 1"
    for _ in range(2):
        assert await stage.values("__import__('sys').started", initializer=start) == [1]
    finished = await stage.run("1", params={"executor": "another"}, initializer="1 / 0")
    assert (finished.error.type, finished.report.result) == ("InitializerFailed", b"")
    assert "division by zero" in finished.error.message


def test_function_runner_script_needs_only_python_3_9_and_cloudpickle() -> None:
    tree = ast.parse(PROGRAM.read_text(), feature_version=(3, 9))
    names = {it.names[0].name for it in ast.walk(tree) if isinstance(it, ast.Import)}
    names |= {str(it.module) for it in ast.walk(tree) if isinstance(it, ast.ImportFrom)}
    assert {name.partition(".")[0] for name in names} - {"cloudpickle"} <= sys.stdlib_module_names


@pytest.mark.asyncio
@pytest.mark.skipif(bool(conda_skip_reason()), reason=conda_skip_reason())
@pytest.mark.timeout(TIMEOUT_S)  # The first run downloads the Python.
@pytest.mark.parametrize("stage", [""], ids=["self"], indirect=True)
@pytest.mark.parametrize("version", ["3.9", "3.10", "3.11", "3.13", "3.15"])
async def test_functions_run_on_other_python_versions(stage: PythonHarness, version: str) -> None:
    python = str(conda_python(version) / "bin/python3")
    found = await stage.values("__import__('sysconfig').get_python_version()", params={"python": python})
    assert found == [version]


async def test_function_returning_after_sigterm_is_preempted_not_successful(stage: PythonHarness) -> None:
    pid = await stage.pid()
    await stage.values("(signal := __import__('signal')).pthread_sigmask(signal.SIG_BLOCK, {15}) and None")
    key = stage.start("__import__('signal').sigwait({15}) and None")
    stage.runner.terminate(key)
    assert (await stage.wait_finished(key)).outcome is Outcome.PREEMPTED
    assert await stage.pid() != pid


@pytest.mark.slow
async def test_subprocess_of_function_gets_full_sigterm_grace_period(stage: PythonHarness) -> None:
    pid = await stage.pid(grace_s=1000)
    script = f"trap 'sleep {LEFTOVERS_S + 1}; echo saved; exit' TERM; sleep 1000 & wait"
    key = stage.start(f"__import__('subprocess').run({script!r}, shell=True)", grace_s=1000)
    await until(lambda: "sleep" in map(process_tree.read_name, process_tree.descendants(pid)))
    stage.runner.terminate(key)
    assert (await stage.wait_finished(key)).stdout == "saved\n"
