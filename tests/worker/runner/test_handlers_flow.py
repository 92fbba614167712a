"""Handler pool under load: ordering, head-of-line blocking and process recycling."""

import math
import os
from pathlib import Path

import pytest
import pytest_asyncio

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.worker.runner.handlers import pool
from taskd.worker.runner.output.memory_capture import RETAINED_BYTES_MAX
from tests.support.handler_harness import HandlerHarness, result_of
from tests.support.runner_harness import new_key, until

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(loop_scope="module")
async def harness(shared_handlers: HandlerHarness) -> HandlerHarness:
    return await shared_handlers.reset()


async def test_thousands_of_calls_finish_in_order(harness: HandlerHarness) -> None:
    keys = harness.start_all(*(harness.launch_request("add", left=number) for number in range(5000)))
    await harness.until(lambda: len(harness.finished) == 5000)
    assert list(harness.finished) == keys
    assert [result_of(harness.finished[key]) for key in keys] == list(range(1, 5001))
    assert harness.calls < 2500, "results must be reported in batches"


async def test_each_process_runs_its_calls_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy machine any call can look stuck, and the calls queued behind it would move to the other process.
    monkeypatch.setattr(pool, "STUCK_S", math.inf)
    async with HandlerHarness(tmp_path, processes=2) as harness:
        launches = [harness.launch_request("process") for _ in range(200)]
        by_process: dict[int, list[float]] = {}
        for key in harness.start_all(*launches):
            finished = await harness.wait_finished(key)
            by_process.setdefault(result_of(finished)["pid"], []).append(finished.event.started_utc)
    assert len(by_process) == 2
    assert all(times == sorted(times) for times in by_process.values())


async def test_calls_spread_over_all_processes(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, processes=3) as harness:
        keys = harness.start_all(*(harness.launch_request("process") for _ in range(9)))
        pids = [result_of(await harness.wait_finished(key))["pid"] for key in keys]
        assert sorted(pids) == sorted(3 * list(harness.pids))


async def test_params_and_results_larger_than_socket_buffers_arrive_intact(harness: HandlerHarness) -> None:
    text = "x" * 500_000
    keys = harness.start_all(*(harness.launch_request("shout_async", text=text) for _ in range(20)))
    for key in keys:
        assert result_of(await harness.wait_finished(key)) == {"text": text}


async def test_start_event_is_reported_only_for_long_running_calls(
    harness: HandlerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(pool, "STARTED_AFTER_S", math.inf)  # On a busy machine, any call can look long.
        await harness.result("noop")
    slow, waiting = harness.start_all(harness.launch_request("spin"), harness.launch_request("noop"))
    started = await harness.wait_started(slow)
    assert started.started_utc > 0
    assert set(harness.started) == {slow}
    harness.pool.kill(slow)
    await harness.wait_finished(waiting)


@pytest.mark.parametrize("calls_before", [0, 100], ids=["duration unknown", "known to be fast"])
async def test_results_of_finished_calls_are_not_delayed_by_later_slow_call(
    harness: HandlerHarness, tmp_path: Path, calls_before: int
) -> None:
    pipe = str(tmp_path / "pipe")
    os.mkfifo(pipe)
    if calls_before:
        await harness.wait_finished(
            harness.start_all(*(harness.launch_request("wait_for") for _ in range(calls_before)))[-1]
        )
    *quick, slow = harness.start_all(
        *(harness.launch_request("wait_for") for _ in range(20)), harness.launch_request("wait_for", path=pipe)
    )
    for key in quick:
        assert result_of(await harness.wait_finished(key)) == ""
    assert slow not in harness.finished
    await until(lambda: _try_write(pipe, "now"))
    assert result_of(await harness.wait_finished(slow)) == "now"


def _try_write(pipe: str, text: str) -> bool:
    try:
        descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    except OSError:  # No reader yet.
        return False
    os.write(descriptor, text.encode())
    os.close(descriptor)
    return True


async def test_calls_queued_behind_long_call_move_to_another_process(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, processes=2) as harness:
        long = harness.launch_request("spin")
        keys = harness.start_all(long, *(harness.launch_request("add", left=number) for number in range(300)))
        assert [result_of(await harness.wait_finished(key)) for key in keys[1:]] == list(range(1, 301))
        assert long.key not in harness.finished
        harness.pool.kill(long.key)


async def test_leader_can_revoke_queued_handler_calls_but_not_running_ones(harness: HandlerHarness) -> None:
    running, revoked, kept = harness.start_all(
        harness.launch_request("spin"), *(harness.launch_request("add", left=1) for _ in range(2))
    )
    await harness.until(lambda: running in harness.started)
    harness.pool.recall({running, revoked})
    assert (await harness.wait_finished(revoked)).outcome is Outcome.PREEMPTED
    assert running not in harness.finished
    harness.pool.kill(running)
    assert result_of(await harness.wait_finished(kept)) == 2


async def test_queued_call_moved_to_another_process_does_not_run_twice(tmp_path: Path) -> None:
    """This includes calls that the process had not yet read when they were recalled."""
    pipes = [str(tmp_path / "first"), str(tmp_path / "second")]
    mark = tmp_path / "mark"
    for pipe in pipes:
        os.mkfifo(pipe)
    async with HandlerHarness(tmp_path, processes=2) as harness:
        held = [harness.start("wait_for", path=pipe) for pipe in pipes]
        await harness.until(lambda: len(harness.started) == 2)
        keys = harness.start_all(*(harness.launch_request("vanish", mark=str(mark)) for _ in range(40)))
        await until(lambda: _try_write(pipes[0], "go"))
        for key in keys:
            assert (await harness.wait_finished(key)).outcome is Outcome.OK
        assert held[1] not in harness.finished
        await until(lambda: _try_write(pipes[1], "go"))
        await harness.wait_finished(held[1])
        assert await harness.result("add", left=1) == 2
        assert await harness.result("add", left=1) == 2
    assert mark.stat().st_size == 40


async def test_calls_waiting_behind_long_calls_go_to_the_first_free_process(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, processes=2) as harness:
        first, second = harness.start("spin"), harness.start("spin")
        keys = harness.start_all(*(harness.launch_request("add", left=number) for number in range(100)))
        await harness.until(lambda: len(harness.started) == 2)
        harness.pool.terminate(first)
        for key in keys:
            await harness.wait_finished(key)
        assert second not in harness.finished
        harness.pool.kill(second)


async def test_endless_output_does_not_fill_memory(harness: HandlerHarness) -> None:
    key = harness.start("chatter")
    (child,) = harness.children
    file = child._process.stdout
    await until(lambda: os.fstat(file).st_size > 64 * RETAINED_BYTES_MAX)
    await until(lambda: os.fstat(file).st_blocks * 512 < os.fstat(file).st_size // 4)
    harness.pool.kill(key)
    assert (await harness.wait_finished(key)).report.stdout_bytes > 64 * RETAINED_BYTES_MAX


# -- Recycling ---------------------------------------------------------------------------------------------------------


async def test_handler_process_is_restarted_after_maximum_number_of_calls(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, calls_max=10, start_share_max=1e9) as harness:
        (first,) = harness.pids
        for _ in range(3):
            keys = harness.start_all(*(harness.launch_request("add", left=number) for number in range(25)))
            assert [result_of(await harness.wait_finished(key)) for key in keys] == list(range(1, 26))
        await until(lambda: first not in harness.pids)
        await harness.wait_for_full_pool()


async def test_process_recycling_is_deferred_if_restarts_would_take_too_much_time(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, calls_max=1, start_share_max=1e-9) as harness:
        pids = harness.pids
        for number in range(50):
            assert await harness.result("add", left=number) == number + 1
        assert harness.pids == pids
        assert harness.pool._children_started == 1


async def test_process_over_memory_limit_is_recycled(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, memory_max=200 << 20) as harness:
        (first,) = harness.pids
        keys = harness.start_all(
            harness.launch_request("grow", size=300 << 20), *(harness.launch_request("process") for _ in range(3))
        )
        assert result_of(await harness.wait_finished(keys[0])) == first
        for key in keys[1:]:
            assert (await harness.wait_finished(key)).outcome is Outcome.OK
        await until(lambda: first not in harness.pids)
        await harness.wait_for_full_pool()


async def test_memory_limit_below_idle_process_size_warns_instead_of_restart_looping(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, memory_max=1 << 20) as harness:
        (problem,) = harness.pool.problems
        assert "handler processes use" in problem.step
        pids = harness.pids
        for _ in range(5):
            assert await harness.result("noop") is None
        assert harness.pids == pids


async def test_killing_one_attempt_does_not_affect_another_attempt_of_same_task(harness: HandlerHarness) -> None:
    first = new_key()
    second = type(first)(first.task_id, 2, first.term, first.lsn)
    harness.pool.start([LaunchRequest(first, TaskSpec(type="spin")), LaunchRequest(second, TaskSpec(type="noop"))])
    await harness.wait_started(first)
    harness.pool.kill(first)
    assert (await harness.wait_finished(first)).outcome is Outcome.SIGNAL
    assert (await harness.wait_finished(second)).outcome is Outcome.OK


async def test_handler_cannot_truncate_memory_page_shared_with_daemon(harness: HandlerHarness) -> None:
    assert await harness.result("cut_off_page") == "denied"


async def test_process_temp_directory_is_private_and_removed_on_exit(harness: HandlerHarness) -> None:
    temporary_file, mode = await harness.result("make_temporary_file")
    assert mode == 0o700
    assert os.path.exists(temporary_file)  # noqa: ASYNC240 # a quick stat
    (child,) = harness.children
    child.kill()
    await until(lambda: not os.path.exists(temporary_file))
