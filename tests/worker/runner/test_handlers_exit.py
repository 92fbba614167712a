"""After SystemExit, a handler process accepts no new calls, and exits once its running calls finish."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from tests.support.handler_stage import HandlerStage, result_of, until_gone
from tests.support.stage import new_key


@pytest.fixture
async def stage(directory: Path) -> AsyncIterator[HandlerStage]:
    async with HandlerStage(directory, modules=("quitting", "blocking")) as made:
        yield made


@pytest.mark.parametrize(
    ("type", "how"),
    [
        ("quitting.plain", "directly"),
        ("quitting.plain", "in a group"),
        ("quitting.awaited", "directly"),
        ("quitting.awaited", "in a task"),
    ],
)
async def test_the_queued_calls_run_in_a_new_process(stage: HandlerStage, type: str, how: str) -> None:
    before, exiting, *queued = stage.start_all(*(stage.begin(type, how=each) for each in ("", how, "", "")))
    pid = result_of(await stage.end_of(before))
    end = await stage.end_of(exiting)
    assert end.outcome is Outcome.EXCEPTION
    assert "SystemExit: 1" in end.error.traceback
    assert pid not in [result_of(await stage.end_of(key)) for key in queued]
    await until_gone(pid)


@pytest.mark.parametrize("how", ["directly", "in a group", "in a task"])
async def test_a_shared_process_finishes_its_running_calls(stage: HandlerStage, directory: Path, how: str) -> None:
    pid = await stage.result("quitting.shared")
    neighbour = stage.start("neighbour", until=f"{directory}/go")
    assert (await stage.run("quitting.shared", how=how)).outcome is Outcome.EXCEPTION
    assert await stage.result("quitting.shared") != pid
    (directory / "go").touch()
    assert result_of(await stage.end_of(neighbour)) == pid
    await until_gone(pid)


async def test_a_shared_process_gives_back_the_calls_that_were_on_their_way(stage: HandlerStage) -> None:
    _, later = stage.start_all(stage.begin("quitting.shared", how="directly"), stage.begin("quitting.shared"))
    assert (await stage.end_of(later)).outcome is Outcome.PREEMPTED


async def test_the_rest_of_a_chunk_is_not_called(stage: HandlerStage) -> None:
    spec = TaskSpec(type="quitting.plain", params=b'[{}, {"how": "directly"}, {}]', many=True)
    (key,) = stage.start_all(LaunchRequest(new_key(), spec))
    end = await stage.end_of(key)
    pid, *errors = (value for _, value in json.loads(end.report.result)["calls"])
    assert [error["type"] for error in errors] == ["SystemExit", "NotCalled"]
    assert await stage.result("quitting.plain") != pid
