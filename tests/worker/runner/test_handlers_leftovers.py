"""A call's leftovers are cleaned up, module-level helpers survive, and per-call memory limits apply."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from taskd.core.tasks.spec import Outcome, to_milli_units
from tests.support.handler_stage import HandlerStage, result_of
from tests.support.stage import End, is_alive, until

MIB = 1 << 20

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def untidy_handlers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HandlerStage]:
    async with HandlerStage(tmp_path_factory.mktemp("untidy"), modules=("untidy",)) as stage:
        yield stage


@pytest_asyncio.fixture(loop_scope="module")
async def stage(untidy_handlers: HandlerStage) -> HandlerStage:
    return await untidy_handlers.as_new()


@pytest.mark.parametrize("type", ["use_helper", "use_executor", "use_pool", "use_resource_tracker"])
async def test_helpers_of_the_module_stay(stage: HandlerStage, type: str) -> None:
    pids = stage.pids
    first = await stage.run(type)
    second = await stage.run(type)
    assert result_of(first) == result_of(second)
    assert first.report.warnings == second.report.warnings == ()
    assert stage.pids == pids


async def test_a_thread_does_not_keep_an_interrupted_process_alive(stage: HandlerStage, tmp_path: Path) -> None:
    pids = {*stage.pids, await stage.result("use_helper")}
    key = stage.start("wait_for_thread", begun=str(tmp_path / "begun"))
    await until((tmp_path / "begun").exists)
    stage.pool.terminate(key)
    end = await stage.end_of(key)
    assert (end.outcome, end.error.type) == (Outcome.SIGNAL, "Terminated")
    assert not any(map(is_alive, pids))
    assert is_alive(await stage.result("use_helper"))


@pytest.mark.parametrize("type", ["leave_child", "leave_orphan"])
async def test_a_process_ends_with_the_call_that_left_it(stage: HandlerStage, type: str) -> None:
    end = await stage.run(type)
    assert not is_alive(result_of(end))
    (warning,) = end.report.warnings
    assert "left processes behind" in warning


async def test_the_child_of_an_interrupted_async_call_ends(stage: HandlerStage, tmp_path: Path) -> None:
    begun = tmp_path / "begun"
    key = stage.start("wait_for_child", begun=str(begun))
    await until(lambda: begun.exists() and begun.read_text())
    stage.pool.terminate(key)
    assert (await stage.end_of(key)).error.type == "CancelledError"
    assert not is_alive(int(begun.read_text()))


async def test_the_rest_of_a_failed_gather_is_cancelled(stage: HandlerStage, tmp_path: Path) -> None:
    end = await stage.run("fail_in_gather", mark=str(tmp_path / "mark"))
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, "ValueError")
    assert (tmp_path / "mark").exists()
    (warning,) = end.report.warnings
    assert "which were cancelled" in warning


@pytest.mark.parametrize("fails", [False, True])
async def test_an_async_generator_is_closed_with_its_call(stage: HandlerStage, tmp_path: Path, fails: bool) -> None:
    end = await stage.run("leave_generator", mark=str(tmp_path / "mark"), fails=fails)
    assert end.outcome is (Outcome.EXCEPTION if fails else Outcome.OK)
    assert (tmp_path / "mark").exists()


async def test_the_memory_limit_holds_for_its_call_only(stage: HandlerStage) -> None:
    async def take(size_bytes: int, seconds: float, resources: dict[str, int]) -> End:
        begin = stage.begin("take_memory", size_bytes=size_bytes, seconds=seconds)
        (key,) = stage.start_all(replace(begin, spec=replace(begin.spec, resources=resources)))
        return await stage.end_of(key)

    limit = {"memory": to_milli_units(80 * MIB)}
    assert result_of(await take(MIB, 0.05, limit)) == MIB
    assert result_of(await take(100 * MIB, 0.05, {})) == 100 * MIB
    assert (await take(100 * MIB, 1000, limit)).outcome is Outcome.OOM
    assert result_of(await take(MIB, 0, limit)) == MIB


async def test_a_reservation_protects_a_process_during_its_call_only(stage: HandlerStage) -> None:
    for resources in ({"memory": to_milli_units(500 * MIB)}, {}):
        begin = stage.begin("wait_for_oom_score", is_high=not resources)
        (key,) = stage.start_all(replace(begin, spec=replace(begin.spec, resources=resources)))
        assert (await stage.end_of(key)).outcome is Outcome.OK
