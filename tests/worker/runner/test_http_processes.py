"""What becomes of calls when the process that makes them cannot start, or dies."""

import os
import resource
import signal
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import HttpCall, Outcome, TaskSpec
from taskd.protocol.messages import AttemptKey
from taskd.util.system import subprograms
from taskd.worker.runner import http_processes
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.http import HttpRunner
from taskd.worker.runner.http_processes import CallsAsTaskUser
from tests.support.raw_service import NO_CONTENT, RawService, raw_service
from tests.support.runner_harness import AttemptRecorder, descendants, is_supervisor_fork, new_key, supervisor_client


class Caller(AttemptRecorder):
    """An HTTP runner that makes its calls in supervised processes."""

    def __init__(self, directory: Path, service: RawService) -> None:
        super().__init__()
        context = WorkerContext(directory, "/nowhere", uuid.uuid4().hex)
        self.service = service
        self.supervisor = supervisor_client(context)
        self.runner = HttpRunner(self.on_progress, CallsAsTaskUser(context, self.supervisor))

    def start(self, type: str = "resize") -> AttemptKey:
        key = new_key()
        self.runner.start([LaunchRequest(key, TaskSpec(type, http=HttpCall(self.service.url)))])
        return key


@pytest.fixture
async def caller(tmp_path: Path) -> AsyncIterator[Caller]:
    async with raw_service() as service:
        caller = Caller(tmp_path, service)
        await caller.supervisor.open()
        yield caller
        await caller.runner.close()
        await caller.supervisor.close()


@pytest.mark.parametrize(
    ("command", "http_outcome"),
    [(["/nowhere/python"], Outcome.SPAWN_FAILED), (["false"], Outcome.LOST), (["sleep", "600"], Outcome.LOST)],
    ids=["cannot start", "dies while starting", "hangs while starting"],
)
async def test_unsent_service_call_is_requeued(
    caller: Caller, monkeypatch: pytest.MonkeyPatch, command: list[str], http_outcome: Outcome
) -> None:
    monkeypatch.setattr(subprograms, "command", lambda _program: command)
    if command[0] == "sleep":
        monkeypatch.setattr(http_processes, "START_TIMEOUT_S", 0.2)
    for key in [caller.start(), caller.start()]:
        finished = await caller.wait_finished(key)
        assert (finished.outcome, finished.event.started_utc) == (Outcome.RETURNED, 0)
    assert (await caller.wait_finished(caller.start("http"))).outcome is http_outcome


@pytest.mark.parametrize("type", ["resize", "http"])
@pytest.mark.parametrize("victim", ["process", "supervisor"])
async def test_open_call_is_lost_with_its_process(caller: Caller, type: str, victim: str) -> None:
    key = caller.start(type)
    await caller.service.next_call()
    (pid,) = (pid for pid in descendants(caller.supervisor.pid) if not is_supervisor_fork(pid))
    os.kill(pid if victim == "process" else caller.supervisor.pid, signal.SIGKILL)
    assert (await caller.wait_finished(key)).outcome is Outcome.LOST
    key = caller.start(type)
    (await caller.service.next_call()).send(NO_CONTENT)
    assert (await caller.wait_finished(key)).outcome is Outcome.OK


@pytest.mark.usefixtures("quick_hangs")
async def test_open_call_is_lost_if_its_process_hangs_and_no_other_call_follows(caller: Caller) -> None:
    key = caller.start()
    await caller.service.next_call()
    (pid,) = (pid for pid in descendants(caller.supervisor.pid) if not is_supervisor_fork(pid))
    os.kill(pid, signal.SIGSTOP)
    assert (await caller.wait_finished(key)).outcome is Outcome.LOST


async def test_open_calls_are_not_limited_by_usual_descriptor_limit(caller: Caller) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))  # for the service's ends
    try:
        keys = [caller.start() for _ in range(2000)]
        for call in [await caller.service.next_call() for _ in keys]:
            call.send(NO_CONTENT)
            call.close()
        assert {(await caller.wait_finished(key)).outcome for key in keys} == {Outcome.OK}
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
