"""The top-level runner, which dispatches each task type to its runner."""

import asyncio
import os
import uuid
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import ERROR_TEXT_CHARS_MAX, Condition, HttpCall, Outcome, Report, TaskSpec, error_info
from taskd.protocol.messages import AttemptKey
from taskd.worker.runner.base import PATH_DEFAULT, OutcomeBuffer, WorkerContext, attempt_ended, base_environment
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.runner import Runner
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from tests.support.runner_harness import child_pids, new_key, supervisor_client


class RecordingRunner:
    """A fake runner that records its method calls."""

    def __init__(self, name: str, call_log: list[str], fails: bool = False) -> None:
        self.name = name
        self.call_log = call_log
        self.fails = fails

    async def open(self) -> None:
        if self.fails:
            raise OSError("not here")
        self.call_log.append(f"{self.name} open")

    def start(self, requests: list[LaunchRequest]) -> None:
        self.call_log.append(f"{self.name} start {' '.join(launch.spec.type for launch in requests)}")

    def terminate(self, key: AttemptKey, grace_s: float = 0.0) -> None:
        self.call_log.append(f"{self.name} terminate")

    def kill(self, key: AttemptKey) -> None:
        self.call_log.append(f"{self.name} kill")

    async def close(self) -> None:
        self.call_log.append(f"{self.name} close")


def _runner(directory: Path, call_log: list[str], fails: str = "") -> Runner:
    runners: dict[str, Any] = {
        name: RecordingRunner(name, call_log, name == fails)
        for name in ("command", "http", "python", "handlers", "inputs")
    }
    supervisor = supervisor_client(WorkerContext(directory, "", uuid.uuid4().hex))
    return Runner(Output(directory), supervisor, **runners, on_progress=lambda *_: None)


async def test_each_task_type_goes_to_its_runner(tmp_path: Path) -> None:
    call_log: list[str] = []
    runner = _runner(tmp_path, call_log)
    await runner.open()
    launches = [LaunchRequest(new_key(), TaskSpec(type)) for type in ("resize", "command", "count", "command")]
    launches += [
        LaunchRequest(new_key(), TaskSpec("http", http=HttpCall("http://a"))),
        LaunchRequest(new_key(), TaskSpec("python")),
    ]
    launches.append(LaunchRequest(new_key(), TaskSpec("command", after=(Condition(bytes(16)),))))
    runner.start(launches)
    runner.terminate(launches[0].key, 5.0)
    runner.kill(launches[0].key)
    await runner.close()
    assert call_log == [
        "command open", "http open", "python open", "handlers open", "inputs open",
        "inputs start command", "handlers start resize count", "command start command command", "http start http",
        "python start python",
        "command terminate", "http terminate", "python terminate", "handlers terminate", "inputs terminate",
        "command kill", "http kill", "python kill", "handlers kill", "inputs kill",
        "inputs close", "handlers close", "python close", "http close", "command close",
    ]  # fmt: skip


async def test_failed_open_closes_already_opened_runners(tmp_path: Path) -> None:
    call_log: list[str] = []
    before, children = set(os.listdir("/proc/self/fd")), child_pids()
    with pytest.raises(OSError, match="not here"):
        await _runner(tmp_path, call_log, fails="handlers").open()
    assert call_log == ["command open", "http open", "python open", "python close", "http close", "command close"]
    assert set(os.listdir("/proc/self/fd")) == before
    assert child_pids() == children


async def test_task_results_from_one_event_loop_iteration_are_reported_in_one_batch() -> None:
    batch_sizes: list[int] = []
    buffer = OutcomeBuffer(lambda _, ended: batch_sizes.append(len(ended)))
    for _ in range(3):
        buffer.add(attempt_ended(new_key(), Outcome.OK, Report()))
    assert batch_sizes == []
    await asyncio.sleep(0)
    assert batch_sizes == [3]


def test_error_fields_are_truncated_to_limits() -> None:
    info = error_info("E" * 1000, "m" * 100_000, "old" + "t" * 100_000 + "new")
    assert len(info.type) == 255
    assert len(info.message) == len(info.traceback) == ERROR_TEXT_CHARS_MAX
    assert info.traceback.endswith("new")


def test_tasks_inherit_only_allowlisted_safe_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SITE_PROXY", "SITE_CA", "OTHER", "LD_PRELOAD", "PYTHONPATH", "TASKD_X", "BASH_ENV", "NOTIFY_SOCKET"):
        monkeypatch.setenv(name, "" if name == "LD_PRELOAD" else "inherited")
    monkeypatch.delenv("PATH")
    environment = base_environment(("SITE_*", "LD_*", "PYTHON*", "TASKD_*", "BASH_ENV", "NOT*"))
    assert environment == {"SITE_PROXY": "inherited", "SITE_CA": "inherited", "PATH": PATH_DEFAULT}


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("0.1 epoch 1\n0.4 epoch 3\n", "40% epoch 3"),
        ("3/10", "30%"),
        ("10%\r40%\r", "40%"),
        ("17 files done", "17 files done"),
        ("nan 1/0 \t\0", "nan 1/0 \0"),
        ("1/0", "1/0"),
        ("x" * 1_000_000 + "\n0.5 " + "é" * 1000, "50% " + "é" * 200),
    ],
)
def test_task_progress_is_parsed_from_last_line_of_progress_file(tmp_path: Path, text: str, line: str) -> None:
    (tmp_path / "progress").write_text(text)
    found = AttemptDirectory(str(tmp_path)).read_progress()
    assert found is not None
    assert found.line == line
