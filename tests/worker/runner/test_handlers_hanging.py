"""An unresponsive handler process is replaced; one that is busy with a long call is not."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.core.tasks.spec import SHARED_PROCESS_FAILED, Outcome
from tests.support.handler_stage import HandlerStage, result_of, until_gone
from tests.support.stage import until


@pytest.fixture
async def blocking(directory: Path, quick_hangs: None) -> AsyncIterator[HandlerStage]:
    async with HandlerStage(directory, modules=("blocking",)) as stage:
        yield stage


async def test_the_call_of_a_stopped_process_runs_in_a_new_one(blocking: HandlerStage) -> None:
    pid = await blocking.result("alone", seconds=0)
    os.kill(pid, signal.SIGSTOP)
    assert await blocking.result("alone", seconds=0) != pid


async def test_the_concurrent_call_of_a_stopped_process_is_given_back(blocking: HandlerStage) -> None:
    pid = await blocking.result("together", seconds=0)
    os.kill(pid, signal.SIGSTOP)
    assert (await blocking.run("together", seconds=0)).outcome is Outcome.PREEMPTED
    assert await blocking.result("together", seconds=0) != pid


@pytest.mark.parametrize("handler", ["alone", "together"])
async def test_a_call_may_wait_behind_one_that_blocks_the_process(blocking: HandlerStage, handler: str) -> None:
    pid = await blocking.result(handler, seconds=0)
    long = blocking.start(handler, seconds=3)
    await blocking.start_of(long)
    assert await blocking.result(handler, seconds=0) == pid
    assert result_of(await blocking.end_of(long)) == pid


async def test_a_shared_process_with_an_abandoned_thread_is_replaced(blocking: HandlerStage, directory: Path) -> None:
    pid = await blocking.result("together", seconds=0)
    neighbour = blocking.start("neighbour", until=f"{directory}/go")
    hanging = blocking.start("in_thread", begun=f"{directory}/begun")
    await until((directory / "begun").exists)
    blocking.pool.terminate(hanging)
    await blocking.end_of(hanging)
    assert await blocking.result("together", seconds=0) != pid
    (directory / "go").touch()
    assert result_of(await blocking.end_of(neighbour)) == pid
    await until_gone(pid)


@pytest.mark.parametrize("how", ["stop", "cancel"])
async def test_a_call_that_shuts_the_event_loop_down_loses_its_neighbours(blocking: HandlerStage, how: str) -> None:
    neighbour = blocking.start("neighbour", until="/never")
    await blocking.start_of(neighbour)
    blocking.start("shut_down", how=how)
    end = await blocking.end_of(neighbour)
    assert (end.outcome, end.error.type) == (Outcome.LOST, SHARED_PROCESS_FAILED)
