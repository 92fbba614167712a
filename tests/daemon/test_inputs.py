"""Providing dependency results and input files to an attempt, and handling failures to fetch them."""

from __future__ import annotations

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
from tests.support.stage import Audience, new_key, until

ONE, TWO, SLOW, GONE, BROKEN = (bytes([number]) * 16 for number in range(1, 6))
SENT, LOST = "a" * 64, "b" * 64


class Stage(Audience):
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
            lambda begin, _: self.begun.append(begin),
            UnpackedData(files, self.archives),
            supervisor=self.archives,
        )
        self.has_files = asyncio.Event()
        self.begun: list[LaunchRequest] = []
        self.inputs.connect(self.answer)
        self.asked: list[tuple[str, str]] = []
        self.has_leader = True

    def on_progress(self, started: list[AttemptStarted], ended: list[AttemptEnded]) -> None:
        for attempt in ended:
            self.inputs.downloads_in_use.pop(attempt.key, None)
        super().on_progress(started, ended)

    async def open_archive(self, name: str, on_bytes: object, *, verifies: bool) -> int:
        await self.has_files.wait()
        if name == LOST:
            raise NotFound("they were on lab1 only")
        return os.open(os.devnull, os.O_RDONLY)

    async def answer(self, request: ApiRequest) -> ApiResponse:
        task_id = request.path.split("/")[3]
        self.asked.append((request.caller.user, task_id))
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
        begin = LaunchRequest(new_key(), TaskSpec("command", owner=owner, after=after, env={"A": "b"}))
        self.inputs.start([begin])
        return begin

    async def file_of(self, begin: LaunchRequest) -> Path:
        """Wait for the attempt to launch and return the path of its inputs file."""
        await until(lambda: any(it.key == begin.key for it in self.begun))
        (spec,) = (it.spec for it in self.begun if it.key == begin.key)
        assert (spec.after, spec.env["A"]) == ((), "b")
        return Path(spec.env["TASKD_INPUTS"])

    def end(self, *begins: LaunchRequest) -> None:
        self.on_progress([], [attempt_ended(begin.key, Outcome.OK, Report()) for begin in begins])


@pytest.fixture
async def stage(tmp_path: Path) -> AsyncIterator[Stage]:
    stage = Stage(tmp_path)
    await stage.inputs.open()
    yield stage
    await stage.inputs.close()


async def test_results_are_there_in_the_order_of_after(stage: Stage) -> None:
    file = await stage.file_of(stage.start(TWO, ONE))
    assert file.read_text() == "two.1\ntwo.2\none\n"
    assert (file.stat().st_mode & 0o777, stage.directory.stat().st_mode & 0o777) == (0o444, 0o700)
    assert stage.asked == [("ann", id_text(TWO)), ("ann", id_text(ONE))]


async def test_the_files_of_an_earlier_daemon_are_removed(stage: Stage) -> None:
    (stage.directory / "left").touch()
    await stage.inputs.open()
    assert list(stage.directory.iterdir()) == []


async def test_entries_of_an_array_share_a_file_for_as_long_as_one_needs_it(stage: Stage) -> None:
    entries = [stage.start(ONE) for _ in range(3)]
    files = {await stage.file_of(entry) for entry in entries}
    stage.end(*entries)
    later = stage.start(ONE)
    assert {await stage.file_of(later)} == files
    assert await stage.file_of(stage.start(ONE, owner="ben")) not in files
    assert stage.asked == [("ann", id_text(ONE)), ("ben", id_text(ONE))]
    assert len(list(stage.directory.iterdir())) == 2
    stage.end(later)
    assert len(list(stage.directory.iterdir())) == 1


async def test_a_slow_answer_blocks_no_other_task_and_can_be_cancelled(stage: Stage) -> None:
    slow = stage.start(ONE, SLOW)
    await until(lambda: len(stage.asked) == 2)
    await stage.file_of(stage.start(TWO))
    stage.inputs.terminate(slow.key)
    assert (await stage.end_of(slow.key)).outcome is Outcome.PREEMPTED
    stage.inputs.kill(slow.key)
    never_begun = stage.start(TWO)
    stage.inputs.kill(never_begun.key)
    assert (await stage.end_of(never_begun.key)).outcome is Outcome.PREEMPTED
    assert len(stage.begun) == 1


@pytest.mark.parametrize(("upstream", "why"), [(GONE, "there is no task 0404"), (BROKEN, "something went wrong")])
async def test_an_attempt_fails_if_the_results_cannot_be_had(stage: Stage, upstream: bytes, why: str) -> None:
    end = await stage.end_of(stage.start(ONE, upstream).key)
    assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, "InputsMissing")
    assert why in end.error.message
    assert list(stage.directory.iterdir()) == []


async def test_an_attempt_fails_if_the_results_are_too_large(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inputs_module, "BYTES_MAX", 11)
    end = await stage.end_of(stage.start(TWO).key)
    assert (end.outcome, "more than 11 bytes" in end.error.message) == (Outcome.SPAWN_FAILED, True)


async def test_an_attempt_is_returned_while_there_is_no_leader(stage: Stage) -> None:
    stage.has_leader = False
    end = await stage.end_of(stage.start(ONE).key)
    assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)
    stage.has_leader = True
    assert (await stage.file_of(stage.start(ONE))).read_text() == "one\n"


async def test_a_refused_secret_is_reported_as_a_failed_start(stage: Stage) -> None:
    refused = LaunchRequest(new_key(), TaskSpec("command", secrets={"KEY": "key"}))
    stage.inputs.start([refused])
    end = await stage.end_of(refused.key)
    assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, "SecretRefused")
    assert "this worker has no secrets" in end.error.message


async def test_a_command_starts_when_its_files_have_arrived(stage: Stage) -> None:
    begins = [
        LaunchRequest(new_key(), TaskSpec("command", shell="ls", cwd="a", files=FilesSpec((name,), ("out*",))))
        for name in (SENT, LOST)
    ]
    stage.inputs.start(begins)
    await asyncio.sleep(0)
    assert not stage.begun, "the download does not count toward the time limit"
    stage.has_files.set()
    await until(lambda: bool(stage.begun))
    assert stage.begun == begins[:1]
    end = await stage.end_of(begins[1].key)
    assert (end.outcome, "its files are not available: they were on lab1" in end.error.message) == (
        Outcome.SPAWN_FAILED, True,
    )  # fmt: skip
