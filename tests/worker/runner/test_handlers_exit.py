"""After SystemExit, a handler process accepts no new calls, and exits once its running calls finish."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from tests.support.handler_harness import HandlerHarness, result_of, wait_until_gone
from tests.support.runner_harness import new_key


@pytest.fixture
async def harness(directory: Path) -> AsyncIterator[HandlerHarness]:
    async with HandlerHarness(directory, modules=("quitting", "blocking")) as pool_harness:
        yield pool_harness


@pytest.mark.parametrize(
    ("type", "how"),
    [
        ("quitting.plain", "directly"),
        ("quitting.plain", "in a group"),
        ("quitting.awaited", "directly"),
        ("quitting.awaited", "in a task"),
    ],
)
async def test_queued_calls_run_in_new_process_after_system_exit(harness: HandlerHarness, type: str, how: str) -> None:
    before, exiting, *queued = harness.start_all(
        *(harness.launch_request(type, how=mode) for mode in ("", how, "", ""))
    )
    pid = result_of(await harness.wait_finished(before))
    finished = await harness.wait_finished(exiting)
    assert finished.outcome is Outcome.EXCEPTION
    assert "SystemExit: 1" in finished.error.traceback
    assert pid not in [result_of(await harness.wait_finished(key)) for key in queued]
    await wait_until_gone(pid)


@pytest.mark.parametrize("how", ["directly", "in a group", "in a task"])
async def test_after_system_exit_process_finishes_its_other_concurrent_calls_first(
    harness: HandlerHarness, directory: Path, how: str
) -> None:
    pid = await harness.result("quitting.shared")
    neighbor = harness.start("neighbour", until=f"{directory}/go")
    assert (await harness.run("quitting.shared", how=how)).outcome is Outcome.EXCEPTION
    assert await harness.result("quitting.shared") != pid
    (directory / "go").touch()
    assert result_of(await harness.wait_finished(neighbor)) == pid
    await wait_until_gone(pid)


async def test_call_sent_to_handler_process_that_is_exiting_is_requeued(harness: HandlerHarness) -> None:
    _, later = harness.start_all(
        harness.launch_request("quitting.shared", how="directly"), harness.launch_request("quitting.shared")
    )
    assert (await harness.wait_finished(later)).outcome is Outcome.PREEMPTED


async def test_system_exit_skips_remaining_calls_of_batched_task(harness: HandlerHarness) -> None:
    spec = TaskSpec(type="quitting.plain", params=b'[{}, {"how": "directly"}, {}]', many=True)
    (key,) = harness.start_all(LaunchRequest(new_key(), spec))
    finished = await harness.wait_finished(key)
    pid, *errors = (value for _, value in json.loads(finished.report.result)["calls"])
    assert [error["type"] for error in errors] == ["SystemExit", "NotCalled"]
    assert await harness.result("quitting.plain") != pid
