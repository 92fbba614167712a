"""Providing dependency results and input files to an attempt, and handling failures to fetch them."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from taskd.api.bodies import NDJSON
from taskd.api.dispatch import error_response
from taskd.api.service import ApiRequest, ApiResponse
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Condition, FilesSpec, Outcome, Report, TaskSpec
from taskd.daemon.worker import inputs as inputs_module
from taskd.daemon.worker.inputs import InputFetcher
from taskd.daemon.worker.unpacked_data import UnpackedData
from taskd.errors import NoLeader, NotFound, TaskdError
from taskd.protocol.messages import AttemptEnded, AttemptStarted, id_text
from taskd.worker.runner.base import attempt_ended
from taskd.worker.runner.secrets import Secrets
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from tests.support.runner_harness import AttemptRecorder, new_key, until

ONE, TWO, SLOW, GONE, BROKEN = (bytes([number]) * 16 for number in range(1, 6))
SENT, LOST = "a" * 64, "b" * 64


class InputsHarness(AttemptRecorder):
    """Wraps Inputs with a fake leader, and records launched attempts, which run until the test finishes them."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory / "inputs"
        self.archives: Any = SimpleNamespace(open=self.open_archive, is_cache=False, stored_bytes=len)
        files: Any = SimpleNamespace(access=self.archives)
        self.inputs = InputFetcher(
            self.directory,
            self.on_progress,
            self.archives,
            Secrets(directory / "secrets"),
            lambda launch, _: self.launched.append(launch),
            UnpackedData(files, self.archives),
            supervisor=self.archives,
        )
        self.has_files = asyncio.Event()
        self.launched: list[LaunchRequest] = []
        self.inputs.connect(self.respond)
        self.requests: list[tuple[str, str]] = []
        self.has_leader = True

    def on_progress(self, started: list[AttemptStarted], finished: list[AttemptEnded]) -> None:
        for attempt in finished:
            self.inputs.downloads_in_use.pop(attempt.key, None)
        super().on_progress(started, finished)

    async def open_archive(self, name: str, on_bytes: object, *, should_verify: bool) -> int:
        await self.has_files.wait()
        if name == LOST:
            raise NotFound("they were on lab1 only")
        return os.open(os.devnull, os.O_RDONLY)

    async def respond(self, request: ApiRequest) -> ApiResponse:
        task_id = request.path.split("/")[3]
        self.requests.append((request.caller.user, task_id))
        if not self.has_leader:
            return error_response(NoLeader())
        if task_id == id_text(GONE):
            return error_response(NotFound("there is no task 0404"))
        if task_id == id_text(BROKEN):
            return error_response(TaskdError("something went wrong"))
        if task_id == id_text(ONE):
            return ApiResponse(content_type=NDJSON, body=b"one\n")
        return ApiResponse(content_type=NDJSON, stream=self._lines(is_slow=task_id == id_text(SLOW)))

    async def _lines(self, is_slow: bool) -> AsyncIterator[bytes]:
        yield b"two.1\n"
        if is_slow:
            await asyncio.Event().wait()
        yield b"two.2\n"

    def start(self, *upstream: bytes, owner: str = "ann") -> LaunchRequest:
        after = tuple(Condition(task_id) for task_id in upstream)
        launch = LaunchRequest(new_key(), TaskSpec("command", owner=owner, after=after, env={"A": "b"}))
        self.inputs.start([launch])
        return launch

    async def inputs_file(self, launch: LaunchRequest) -> Path:
        """Wait for the attempt to launch and return the path of its inputs file."""
        await until(lambda: any(it.key == launch.key for it in self.launched))
        (spec,) = (it.spec for it in self.launched if it.key == launch.key)
        assert (spec.after, spec.env["A"]) == ((), "b")
        return Path(spec.env["TASKD_INPUTS"])

    def finish(self, *launches: LaunchRequest) -> None:
        self.on_progress([], [attempt_ended(launch.key, Outcome.OK, Report()) for launch in launches])


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[InputsHarness]:
    harness = InputsHarness(tmp_path)
    await harness.inputs.open()
    yield harness
    await harness.inputs.close()


async def test_inputs_file_lists_results_in_dependency_order(harness: InputsHarness) -> None:
    file = await harness.inputs_file(harness.start(TWO, ONE))
    assert file.read_text() == "two.1\ntwo.2\none\n"
    assert (file.stat().st_mode & 0o777, harness.directory.stat().st_mode & 0o777) == (0o444, 0o700)
    assert harness.requests == [("ann", id_text(TWO)), ("ann", id_text(ONE))]


async def test_stale_dependency_result_files_are_removed_at_startup(harness: InputsHarness) -> None:
    (harness.directory / "left").touch()
    await harness.inputs.open()
    assert list(harness.directory.iterdir()) == []


async def test_array_tasks_share_dependency_results_file_until_last_finishes(harness: InputsHarness) -> None:
    array_tasks = [harness.start(ONE) for _ in range(3)]
    files = {await harness.inputs_file(array_task) for array_task in array_tasks}
    harness.finish(*array_tasks)
    later = harness.start(ONE)
    assert {await harness.inputs_file(later)} == files
    assert await harness.inputs_file(harness.start(ONE, owner="ben")) not in files
    assert harness.requests == [("ann", id_text(ONE)), ("ben", id_text(ONE))]
    assert len(list(harness.directory.iterdir())) == 2
    harness.finish(later)
    assert len(list(harness.directory.iterdir())) == 1


async def test_slow_dependency_result_fetch_does_not_block_other_tasks_and_can_be_cancelled(
    harness: InputsHarness,
) -> None:
    slow = harness.start(ONE, SLOW)
    await until(lambda: len(harness.requests) == 2)
    await harness.inputs_file(harness.start(TWO))
    harness.inputs.terminate(slow.key)
    assert (await harness.wait_finished(slow.key)).outcome is Outcome.PREEMPTED
    harness.inputs.kill(slow.key)
    never_launched = harness.start(TWO)
    harness.inputs.kill(never_launched.key)
    assert (await harness.wait_finished(never_launched.key)).outcome is Outcome.PREEMPTED
    assert len(harness.launched) == 1


@pytest.mark.parametrize(("upstream", "why"), [(GONE, "there is no task 0404"), (BROKEN, "something went wrong")])
async def test_attempt_fails_if_dependency_results_are_unavailable(
    harness: InputsHarness, upstream: bytes, why: str
) -> None:
    result = await harness.wait_finished(harness.start(ONE, upstream).key)
    assert (result.outcome, result.error.type) == (Outcome.SPAWN_FAILED, "InputsMissing")
    assert why in result.error.message
    assert list(harness.directory.iterdir()) == []


async def test_attempt_fails_if_dependency_results_are_too_large(
    harness: InputsHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inputs_module, "BYTES_MAX", 11)
    result = await harness.wait_finished(harness.start(TWO).key)
    assert (result.outcome, "limit of 11 bytes" in result.error.message) == (Outcome.SPAWN_FAILED, True)


async def test_worker_rejects_attempt_that_needs_dependency_results_while_there_is_no_leader(
    harness: InputsHarness,
) -> None:
    harness.has_leader = False
    result = await harness.wait_finished(harness.start(ONE).key)
    assert (result.outcome, result.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)
    harness.has_leader = True
    assert (await harness.inputs_file(harness.start(ONE))).read_text() == "one\n"


async def test_denied_secret_is_reported_as_start_failure(harness: InputsHarness) -> None:
    launch = LaunchRequest(new_key(), TaskSpec("command", secrets={"KEY": "key"}))
    harness.inputs.start([launch])
    result = await harness.wait_finished(launch.key)
    assert (result.outcome, result.error.type) == (Outcome.SPAWN_FAILED, "SecretRefused")
    assert "this worker has no secrets" in result.error.message


async def test_command_launches_only_after_its_files_arrive(harness: InputsHarness) -> None:
    launches = [
        LaunchRequest(new_key(), TaskSpec("command", shell="ls", cwd="a", files=FilesSpec((name,), ("out*",))))
        for name in (SENT, LOST)
    ]
    harness.inputs.start(launches)
    await asyncio.sleep(0)
    assert not harness.launched, "the download does not count toward the time limit"
    harness.has_files.set()
    await until(lambda: bool(harness.launched))
    assert harness.launched == launches[:1]
    result = await harness.wait_finished(launches[1].key)
    assert (result.outcome, "its files are not available: they were on lab1" in result.error.message) == (
        Outcome.SPAWN_FAILED, True,
    )  # fmt: skip
