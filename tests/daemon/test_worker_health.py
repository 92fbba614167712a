"""Tests for worker health, with a real supervisor. See e2e/test_broken_workers.py for real disks and limits."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import NOT_MOUNTED, HttpCall, Outcome, TaskSpec, error_info
from taskd.daemon.worker import health
from taskd.daemon.worker.health import WorkerHealth
from taskd.protocol.messages import AttemptEnded
from taskd.worker.runner.base import spawn_failed
from taskd.worker.runner.http import HttpRunner
from taskd.worker.runner.http_processes import CallsAsTaskUser
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from tests.support.runner_harness import CommandHarness, new_key, until


@pytest.fixture(autouse=True)
def _patient_checks(monkeypatch: pytest.MonkeyPatch, scale_time) -> None:
    scale_time(0)
    monkeypatch.setattr(health, "CHECK_WAIT_S", 60.0)  # Each pass gets fresh results, even on a busy machine.


@asynccontextmanager
async def monitored_health(home: Path, directory: Path, ended: list[AttemptEnded]) -> AsyncIterator[WorkerHealth]:
    async with CommandHarness(home) as harness:
        with closing(WorkerHealth([directory], harness.supervisor, ended.extend)) as health:
            yield health


async def test_worker_with_disk_failure_rejects_attempts_until_disk_is_fixed(tmp_path: Path) -> None:
    missing = tmp_path / "missing"
    ended: list[AttemptEnded] = []
    async with monitored_health(tmp_path, missing, ended) as health:
        other = spawn_failed(new_key(), error_info("FileNotFoundError", "no such program"))
        assert health.defer_start_failures([spawn_failed(new_key(), error_info(MACHINE_ERROR, "no space")), other]) == [
            other
        ]
        assert health.check_requested.is_set()
        await health.run_once(lambda: None)
        assert ended[0].outcome == Outcome.RETURNED
        assert health.unavailable_reason == "out of order: a disk is full or does not work"
        assert [(problem.kind, problem.subject) for problem in health.problems()] == [("disk", str(missing))]
        missing.mkdir()
        await health.run_once(lambda: None)
        assert health.problems() == []


async def test_attempt_that_fails_to_spawn_is_requeued_without_marking_worker_unhealthy(tmp_path: Path) -> None:
    attempt = spawn_failed(new_key(), error_info(MACHINE_ERROR, "its user has too many processes"))
    ended: list[AttemptEnded] = []
    async with monitored_health(tmp_path, tmp_path, ended) as health:
        assert health.defer_start_failures([attempt]) == []
        assert health.check_requested.is_set()
        await health.run_once(lambda: None)
        assert [it.outcome for it in ended] == [Outcome.RETURNED]
        assert health.problems() == []


async def test_task_with_unmounted_directory_frees_slot_immediately(tmp_path: Path) -> None:
    """Otherwise a few dozen such tasks would block all of their owner's later tasks."""
    attempt = spawn_failed(new_key(), error_info(NOT_MOUNTED, "/home is not mounted"))
    async with monitored_health(tmp_path, tmp_path, []) as health:
        assert [it.outcome for it in health.defer_start_failures([attempt])] == [Outcome.RETURNED]


async def test_hung_supervisor_fails_only_launch_requests_it_has_not_accepted(tmp_path: Path) -> None:
    async with CommandHarness(tmp_path) as harness:
        taken = harness.start(shell=f"kill -STOP {harness.supervisor.pid}")
        await until(lambda: Path(f"/proc/{harness.supervisor.pid}/stat").read_text().rpartition(") ")[2][0] == "T")
        try:
            waiting = harness.start("touch", f"{tmp_path}/withdrawn")
            await asyncio.sleep(0)  # The request is in the socket now.
            harness.supervisor.withdraw_starts("it does not answer")
            end = await harness.wait_finished(waiting)
            assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)
        finally:
            os.kill(harness.supervisor.pid, signal.SIGCONT)
        assert (await harness.wait_finished(taken)).outcome is Outcome.OK
        assert (await harness.run("sleep", "0.05")).outcome is Outcome.OK
        assert not (tmp_path / "withdrawn").exists()


async def test_http_task_sent_to_hung_supervisor_reports_spawn_failure(tmp_path: Path) -> None:
    async with CommandHarness(tmp_path) as harness:
        calls = HttpRunner(harness.on_progress, CallsAsTaskUser(harness.context, harness.supervisor))
        key = new_key()
        os.kill(harness.supervisor.pid, signal.SIGSTOP)
        try:
            calls.start([LaunchRequest(key, TaskSpec("http", http=HttpCall("http://127.0.0.1:1/")))])
            await harness.wait_started(key)
            harness.supervisor.withdraw_starts("it does not answer")
            end = await harness.wait_finished(key)
        finally:
            os.kill(harness.supervisor.pid, signal.SIGCONT)
        assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)
