"""A call's leftovers are cleaned up, module-level helpers survive, and per-call memory limits apply."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from taskd.core.tasks.spec import Outcome, to_milli_units
from tests.support.handler_harness import MODULES, HandlerHarness, result_of
from tests.support.runner_harness import FinishedAttempt, is_alive, until

MIB = 1 << 20

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def untidy_handlers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HandlerHarness]:
    async with HandlerHarness(tmp_path_factory.mktemp("untidy"), modules=("untidy",)) as harness:
        yield harness


@pytest_asyncio.fixture(loop_scope="module")
async def harness(untidy_handlers: HandlerHarness) -> HandlerHarness:
    return await untidy_handlers.reset()


@pytest.mark.parametrize("type", ["use_helper", "use_executor", "use_pool", "use_resource_tracker"])
async def test_module_level_helper_processes_survive_calls(harness: HandlerHarness, type: str) -> None:
    pids = harness.pids
    first = await harness.run(type)
    second = await harness.run(type)
    assert result_of(first) == result_of(second)
    assert first.report.warnings == second.report.warnings == ()
    assert harness.pids == pids


async def test_background_thread_does_not_keep_terminated_handler_process_alive(
    harness: HandlerHarness, tmp_path: Path
) -> None:
    pids = {*harness.pids, await harness.result("use_helper")}
    key = harness.start("wait_for_thread", begun=str(tmp_path / "begun"))
    await until((tmp_path / "begun").exists)
    harness.pool.terminate(key)
    finished = await harness.wait_finished(key)
    assert (finished.outcome, finished.error.type) == (Outcome.SIGNAL, "Terminated")
    assert not any(map(is_alive, pids))
    assert is_alive(await harness.result("use_helper"))


@pytest.mark.parametrize("type", ["leave_child", "leave_orphan", "leave_child_of_fork_server"])
async def test_leftover_process_is_killed_when_call_finishes(harness: HandlerHarness, type: str) -> None:
    finished = await harness.run(type)
    assert not is_alive(result_of(finished))
    (warning,) = finished.report.warnings
    assert "left processes behind" in warning


async def terminate_started_program(
    harness: HandlerHarness, type: str, directory: Path, grace_s: float, **params: str
) -> set[str]:
    """Terminate a call once its program has started, and return the files that they wrote."""
    key = harness.start(type, directory=str(directory), **params)
    await until((directory / "started").exists)
    harness.pool.terminate(key, grace_s)
    assert (await harness.wait_finished(key)).outcome is not Outcome.OK
    return set(os.listdir(directory))


@pytest.mark.parametrize(
    "type",
    [
        "run_saving_program",
        "run_saving_program_and_miss_signal",
        "run_saving_program_in_shell",
        "run_saving_program_in_large_launcher",
        "await_saving_program",
        "run_program_with_helper",
        "fork_saving_process",
        "run_saving_process_in_fork",
        "run_saving_program_in_executor",
        "run_saving_program_in_pool",
    ],
)
async def test_program_of_terminated_call_gets_sigterm_and_grace_period(
    harness: HandlerHarness, tmp_path: Path, type: str
) -> None:
    assert await terminate_started_program(harness, type, tmp_path, grace_s=60) == {"started", "saved"}


async def test_finally_block_runs_although_program_ignores_sigterm(harness: HandlerHarness, tmp_path: Path) -> None:
    assert await terminate_started_program(harness, "run_stubborn_program", tmp_path, 1) == {"started", "cleaned"}


async def test_finally_block_can_use_server_started_at_import(tmp_path_factory: pytest.TempPathFactory) -> None:
    async with HandlerHarness(tmp_path_factory.mktemp("serving"), modules=("serving",)) as harness:
        directory = tmp_path_factory.mktemp("saves")
        assert await terminate_started_program(harness, "save_through_server", directory, 60) == {"started", "saved"}


@pytest.mark.parametrize("kind", ["pool", "executor", "joblib"])
async def test_program_in_pool_started_at_import_saves_before_finally_block(
    tmp_path_factory: pytest.TempPathFactory, kind: str
) -> None:
    async with HandlerHarness(tmp_path_factory.mktemp("pooling"), modules=("pooling",)) as harness:
        files = await terminate_started_program(harness, "save_in_pool", tmp_path_factory.mktemp(kind), 60, kind=kind)
        assert files == {"started", "archived"}


@pytest.mark.parametrize("type", ["save_in_worker", "save_in_worker_and_hang_on_exit", "save_in_shell"])
async def test_program_in_worker_started_at_import_gets_grace_period(
    tmp_path_factory: pytest.TempPathFactory, type: str
) -> None:
    async with HandlerHarness(tmp_path_factory.mktemp("delegating"), modules=("delegating",)) as harness:
        directory = tmp_path_factory.mktemp("saves")
        assert await terminate_started_program(harness, type, directory, 60) == {"started", "saved"}


async def test_queued_call_does_not_wait_for_grace_period_of_terminated_call(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    async with HandlerHarness(tmp_path_factory.mktemp("delegating"), modules=("delegating",)) as harness:
        directory = tmp_path_factory.mktemp("saves")
        terminated = harness.start("ignore_sigterm_in_shell", directory=str(directory))
        queued = harness.start("do_nothing")
        await until((directory / "started").exists)
        harness.pool.terminate(terminated, 1000)
        assert not harness.children  # The process is retired without waiting for its notice, which may never come.
        assert (await harness.wait_finished(queued)).outcome is Outcome.OK

        program_pid = int((directory / "pid").read_text())
        assert is_alive(program_pid)
        harness.pool.kill(terminated)
        await harness.wait_finished(terminated)
        assert not is_alive(program_pid)


async def test_processes_of_module_get_sigterm_together_on_ordinary_exit(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    directory = tmp_path_factory.mktemp("saves")
    async with HandlerHarness(tmp_path_factory.mktemp("delegating"), modules=("delegating",)) as harness:
        await harness.result("start_trap_and_stubborn_server_in_shell", directory=str(directory))
        await until(lambda: set(os.listdir(directory)) == {"trapping", "serving"})
        await harness.pool.reload(("delegating",), [str(MODULES)])
        await until((directory / "trapped").exists)


async def test_subprocess_of_cancelled_async_call_is_killed(harness: HandlerHarness, tmp_path: Path) -> None:
    pid_file = tmp_path / "begun"
    key = harness.start("wait_for_child", begun=str(pid_file))
    await until(lambda: pid_file.exists() and pid_file.read_text())
    harness.pool.terminate(key)
    assert (await harness.wait_finished(key)).error.type == "CancelledError"
    assert not is_alive(int(pid_file.read_text()))


async def test_asyncio_tasks_left_running_by_failed_gather_are_cancelled(
    harness: HandlerHarness, tmp_path: Path
) -> None:
    finished = await harness.run("fail_in_gather", mark=str(tmp_path / "mark"))
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, "ValueError")
    assert (tmp_path / "mark").exists()
    (warning,) = finished.report.warnings
    assert "which were cancelled" in warning


@pytest.mark.parametrize("fails", [False, True])
async def test_async_generator_is_closed_when_call_finishes(
    harness: HandlerHarness, tmp_path: Path, fails: bool
) -> None:
    finished = await harness.run("leave_generator", mark=str(tmp_path / "mark"), fails=fails)
    assert finished.outcome is (Outcome.EXCEPTION if fails else Outcome.OK)
    assert (tmp_path / "mark").exists()


async def test_memory_limit_of_one_call_does_not_apply_to_later_calls(harness: HandlerHarness) -> None:
    async def allocate(size_bytes: int, seconds: float, resources: dict[str, int]) -> FinishedAttempt:
        launch = harness.launch_request("take_memory", size_bytes=size_bytes, seconds=seconds)
        (key,) = harness.start_all(replace(launch, spec=replace(launch.spec, resources=resources)))
        return await harness.wait_finished(key)

    limit = {"memory": to_milli_units(80 * MIB)}
    assert result_of(await allocate(MIB, 0.05, limit)) == MIB
    assert result_of(await allocate(100 * MIB, 0.05, {})) == 100 * MIB
    assert (await allocate(100 * MIB, 1000, limit)).outcome is Outcome.OOM
    assert result_of(await allocate(MIB, 0, limit)) == MIB


async def test_memory_reservation_lowers_oom_score_only_during_its_call(harness: HandlerHarness) -> None:
    for resources in ({"memory": to_milli_units(500 * MIB)}, {}):
        launch = harness.launch_request("wait_for_oom_score", is_high=not resources)
        (key,) = harness.start_all(replace(launch, spec=replace(launch.spec, resources=resources)))
        assert (await harness.wait_finished(key)).outcome is Outcome.OK
