"""An unresponsive handler process is replaced; one that is busy with a long call is not."""

import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.core.tasks.spec import SHARED_PROCESS_FAILED, Outcome
from tests.support.handler_harness import HandlerHarness, result_of, wait_until_gone
from tests.support.runner_harness import until


@pytest.fixture
async def blocking(directory: Path, quick_hangs: None) -> AsyncIterator[HandlerHarness]:
    async with HandlerHarness(directory, modules=("blocking",)) as harness:
        yield harness


async def test_call_sent_to_frozen_handler_process_runs_in_new_process(blocking: HandlerHarness) -> None:
    pid = await blocking.result("alone", seconds=0)
    os.kill(pid, signal.SIGSTOP)
    assert await blocking.result("alone", seconds=0) != pid


async def test_concurrent_call_sent_to_frozen_handler_process_is_requeued(blocking: HandlerHarness) -> None:
    pid = await blocking.result("together", seconds=0)
    os.kill(pid, signal.SIGSTOP)
    assert (await blocking.run("together", seconds=0)).outcome is Outcome.PREEMPTED
    assert await blocking.result("together", seconds=0) != pid


@pytest.mark.parametrize("handler", ["alone", "together"])
async def test_process_blocked_by_long_call_is_not_replaced(blocking: HandlerHarness, handler: str) -> None:
    pid = await blocking.result(handler, seconds=0)
    long = blocking.start(handler, seconds=3)
    await blocking.wait_started(long)
    assert await blocking.result(handler, seconds=0) == pid
    assert result_of(await blocking.wait_finished(long)) == pid


async def test_handler_process_is_replaced_when_cancelled_call_leaves_thread_running(
    blocking: HandlerHarness, directory: Path
) -> None:
    pid = await blocking.result("together", seconds=0)
    neighbor = blocking.start("neighbour", until=f"{directory}/go")
    hanging = blocking.start("in_thread", begun=f"{directory}/begun")
    await until((directory / "begun").exists)
    blocking.pool.terminate(hanging)
    await blocking.wait_finished(hanging)
    assert await blocking.result("together", seconds=0) != pid
    (directory / "go").touch()
    assert result_of(await blocking.wait_finished(neighbor)) == pid
    await wait_until_gone(pid)


@pytest.mark.parametrize("how", ["stop", "cancel"])
async def test_event_loop_shutdown_marks_concurrent_calls_lost(blocking: HandlerHarness, how: str) -> None:
    neighbor = blocking.start("neighbour", until="/never")
    await blocking.wait_started(neighbor)
    blocking.start("shut_down", how=how)
    finished = await blocking.wait_finished(neighbor)
    assert (finished.outcome, finished.error.type) == (Outcome.LOST, SHARED_PROCESS_FAILED)
