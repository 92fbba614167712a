"""Handlers that crash, hang or are terminated: which calls fail, and that the pool recovers."""

import asyncio
import errno
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace

from taskd.core.tasks.spec import Outcome
from taskd.worker.runner.handlers.process_manager import FAILURES_MAX
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from tests.support.handler_harness import HandlerHarness, result_of, wait_until_gone
from tests.support.runner_harness import child_pids, is_alive, new_key, process_exists, until

ROOT = Path(__file__).parents[3]
# Interrupted, cancelled, or never started.
TERMINATED_OUTCOMES = (Outcome.SIGNAL, Outcome.EXCEPTION, Outcome.PREEMPTED)


pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(loop_scope="module")
async def harness(shared_handlers: HandlerHarness) -> HandlerHarness:
    return await shared_handlers.reset()


# -- Crashes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("params", "expected"),
    [
        ({"how": "exit", "status": 3}, (Outcome.EXIT_NONZERO, 3, None)),
        ({"how": "exit", "status": 0}, (Outcome.EXIT_NONZERO, 0, None)),
        ({"how": "kill"}, (Outcome.SIGNAL, None, signal.SIGKILL)),
        ({"how": "crash"}, (Outcome.SIGNAL, None, signal.SIGSEGV)),
    ],
    ids=["os._exit(3)", "os._exit(0)", "SIGKILL", "segfault"],
)
async def test_process_death_fails_call_and_process_is_replaced(
    harness: HandlerHarness, params: dict[str, Any], expected: tuple[Outcome, int | None, int | None]
) -> None:
    (before,) = harness.pids
    finished = await harness.run("vanish", **params)
    assert (finished.outcome, finished.report.exit_code, finished.report.signal) == expected
    assert finished.error.type == "ProcessEnded"
    assert 0 < finished.event.started_utc <= finished.event.ended_utc
    await harness.wait_for_full_pool()
    assert harness.pids != {before}
    assert await harness.result("add", left=1) == 2
    assert not process_exists(before)


async def test_segfault_prints_traceback_to_stderr(harness: HandlerHarness) -> None:
    finished = await harness.run("vanish", how="crash")
    assert b"Segmentation fault" in finished.report.stderr_tail
    assert b"in vanish" in finished.report.stderr_tail


async def test_other_calls_run_exactly_once_when_process_dies(harness: HandlerHarness, tmp_path: Path) -> None:
    """Earlier calls keep their results, even buffered ones, and later calls start in another process."""
    mark = str(tmp_path / "mark")
    # Warm up first: results are only buffered for task types that are known to be fast.
    await harness.wait_finished(harness.start_all(*(harness.launch_request("vanish") for _ in range(100)))[-1])
    launches = [harness.launch_request("vanish", mark=mark) for _ in range(200)]
    launches[100] = harness.launch_request("vanish", how="kill")
    keys = harness.start_all(*launches)
    outcomes = [(await harness.wait_finished(key)).outcome for key in keys]
    assert outcomes == [Outcome.OK] * 100 + [Outcome.SIGNAL] + [Outcome.OK] * 99
    assert (tmp_path / "mark").stat().st_size == 199


async def test_idle_process_death_fails_no_call(harness: HandlerHarness) -> None:
    for _ in range(2):
        os.kill(*harness.pids, signal.SIGKILL)
        assert await harness.result("add", left=1) == 2
        await harness.wait_for_full_pool()


async def test_crashes_during_calls_do_not_count_toward_startup_failure_limit(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path) as harness:
        for _ in range(FAILURES_MAX + 1):
            assert (await harness.run("vanish", how="corrupt")).outcome == Outcome.LOST
        assert await harness.result("add", left=1) == 2


async def test_processes_that_crash_on_startup_are_restarted_with_backoff(tmp_path: Path, scale_time) -> None:
    scale_time(0.01)
    async with HandlerHarness(tmp_path, modules=("moody",)) as harness:
        bad = harness.context.socket + ".bad"
        os.mkfifo(bad)
        assert (await harness.run("crash")).outcome is Outcome.EXIT_NONZERO
        finished = await harness.run("mood")
        assert (finished.outcome, finished.error.type) == (Outcome.SPAWN_FAILED, "NoHandler")
        assert "it exited with code 9" in finished.error.message
        os.unlink(bad)
        await harness.wait_for_full_pool()
        assert await harness.result("mood") == "good"


@pytest.mark.parametrize("handler", ["mood", "shared_mood"])
async def test_call_during_backoff_waits_for_next_start(tmp_path: Path, scale_time, handler: str) -> None:
    scale_time(0.1)
    async with HandlerHarness(tmp_path, modules=("moody", "moody_shared")) as harness:
        assert await harness.result(handler) == "good"
        bad = harness.context.socket + ".bad"
        os.mkfifo(bad)
        await harness.run("crash")
        await harness.run("shared_crash")
        assert (await harness.run(handler)).outcome is Outcome.SPAWN_FAILED
        os.unlink(bad)
        assert await harness.result(handler) == "good"


@pytest.mark.parametrize("handler", ["mood", "shared_mood"])
async def test_call_that_waits_for_process_can_be_recalled(tmp_path: Path, handler: str) -> None:
    async with HandlerHarness(tmp_path, modules=("moody", "moody_shared")) as harness:
        assert await harness.result(handler) == "good"
        os.mkfifo(harness.context.socket + ".bad")
        await harness.run("crash")
        await harness.run("shared_crash")
        waiting = harness.start(handler)
        harness.pool.recall([waiting])
        assert (await harness.wait_finished(waiting)).outcome is Outcome.PREEMPTED


async def test_crash_after_slow_import_counts_as_failed_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scale_time
) -> None:
    scale_time(0.01)
    monkeypatch.setattr("taskd.worker.runner.handlers.process_manager.HEALTHY_UPTIME_S", 0.0)
    async with HandlerHarness(tmp_path, modules=("moody",)) as harness:
        os.mkfifo(harness.context.socket + ".bad")
        await harness.run("crash")
        assert (await harness.run("mood")).outcome is Outcome.SPAWN_FAILED


async def test_processes_that_die_together_during_import_are_not_a_crash_loop(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, processes=FAILURES_MAX + 1, modules=("gated",)) as harness:
        children = harness.pool._process_manager.children

        async def kill_and_wait_for_replacements(count: int) -> None:
            victims = children[:count]
            for child in victims:
                child.kill()
            await until(lambda: len(set(children) - set(victims)) == harness.processes)

        gate = harness.context.socket + ".gate"
        os.mkfifo(gate)
        await kill_and_wait_for_replacements(harness.processes)
        waiting = harness.start("greet")
        await kill_and_wait_for_replacements(FAILURES_MAX)
        os.unlink(gate)
        assert result_of(await harness.wait_finished(waiting)) == "hello"


async def test_pool_whose_processes_all_crash_on_startup_fails_waiting_calls(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, processes=FAILURES_MAX + 1, modules=("moody",)) as harness:
        os.mkfifo(harness.context.socket + ".bad")
        for pid in harness.pids:
            os.kill(pid, signal.SIGKILL)
        await until(lambda: not harness.children)
        assert (await harness.run("mood")).outcome is Outcome.SPAWN_FAILED


async def test_waiting_call_fails_if_machine_cannot_start_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scale_time
) -> None:
    def out_of_descriptors(*args: object, **kwargs: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    scale_time(0.1)
    async with HandlerHarness(tmp_path, modules=("moody",)) as harness:
        monkeypatch.setattr("taskd.worker.runner.handlers.pool.Child", out_of_descriptors)
        _, waiting = harness.start_all(harness.launch_request("crash"), harness.launch_request("mood"))
        finished = await harness.wait_finished(waiting)
        assert (finished.outcome, finished.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)


async def test_earlier_crash_loop_does_not_fail_calls_while_a_healthy_process_is_replaced(
    tmp_path: Path, scale_time
) -> None:
    scale_time(0.01)
    async with HandlerHarness(tmp_path, modules=("moody", "staged")) as harness:
        bad = harness.context.socket + ".bad"
        os.mkfifo(bad)
        await harness.run("crash")
        assert (await harness.run("mood")).outcome is Outcome.SPAWN_FAILED
        os.unlink(bad)
        await harness.wait_for_full_pool()

        spinning = harness.start("spin")
        await harness.wait_started(spinning)
        harness.pool.terminate(spinning)
        assert await harness.result("mood") == "good"


async def test_crash_loop_fails_calls_while_an_older_process_is_finishing_its_last_call(
    tmp_path: Path, scale_time
) -> None:
    scale_time(0.01)
    async with HandlerHarness(tmp_path, processes=2, modules=("moody", "staged")) as harness:
        mark = tmp_path / "mark"
        lingering = harness.start("stubborn", mark=str(mark))
        await until(mark.exists)
        os.mkfifo(harness.context.socket + ".bad")
        harness.pool.terminate(lingering)
        await harness.run("crash")
        assert (await harness.run("mood")).outcome is Outcome.SPAWN_FAILED


async def test_handler_corrupting_pipes_fails_only_its_attempt(harness: HandlerHarness) -> None:
    finished = await harness.run("scribble")
    assert (finished.outcome, finished.report.signal) == (Outcome.SIGNAL, signal.SIGKILL)
    assert await harness.result("add", left=1) == 2


async def test_supervisor_death_marks_running_call_lost_and_runs_queued_call(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path) as harness:
        running, waiting = harness.start_all(harness.launch_request("spin"), harness.launch_request("add", left=1))
        await harness.wait_started(running)
        os.kill(harness.supervisor.pid, signal.SIGKILL)
        finished = await harness.wait_finished(running)
        assert (finished.outcome, finished.error.type) == (Outcome.LOST, "SupervisorLost")
        assert result_of(await harness.wait_finished(waiting)) == 2
        await harness.wait_for_full_pool()


async def test_processes_exit_when_daemon_is_killed(tmp_path: Path) -> None:
    program = f"""
import asyncio, pathlib
from tests.support.handler_harness import HandlerHarness
async def main():
    async with HandlerHarness(pathlib.Path({str(tmp_path)!r}), processes=2) as stage:
        stage.start("spin")
        print(stage.supervisor.pid, *stage.pids, flush=True)
        await asyncio.sleep(1000)
asyncio.run(main())
"""
    daemon = await asyncio.create_subprocess_exec(sys.executable, "-c", program, cwd=ROOT, stdout=subprocess.PIPE)
    assert daemon.stdout is not None
    supervisor, *pids = map(int, (await daemon.stdout.readline()).split())
    daemon.kill()
    await daemon.wait()
    assert len(pids) == 2
    await wait_until_gone(*pids)
    os.kill(supervisor, signal.SIGTERM)


# -- Termination -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_one_of_many", [False, True])
async def test_terminate_interrupts_call_and_runs_finally_blocks(
    harness: HandlerHarness, tmp_path: Path, is_one_of_many: bool
) -> None:
    mark = tmp_path / "mark"
    (before,) = harness.pids
    started_marker = tmp_path / "begun"
    launch = harness.launch_request("spin", mark=str(mark), begun=str(started_marker))
    if is_one_of_many:
        launch = replace(launch, spec=replace(launch.spec, params=b"[%b]" % launch.spec.params, many=True))
    (key,) = harness.start_all(launch)
    await until(started_marker.exists)
    harness.pool.terminate(key)
    finished = await harness.wait_finished(key)
    assert not process_exists(before), "the call must not be reported before its process is gone"
    assert (finished.outcome, finished.report.signal, finished.error.type) == (
        Outcome.SIGNAL,
        signal.SIGTERM,
        "Terminated",
    )
    assert "in spin" in finished.error.traceback
    assert mark.exists(), "the handler's finally block must run"
    assert await harness.result("add", left=1) == 2


async def test_call_ignoring_sigterm_can_be_killed(harness: HandlerHarness, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    key = harness.start("stubborn", mark=str(mark))
    await until(mark.exists)
    harness.pool.terminate(key)
    harness.pool.terminate(key)
    harness.pool.kill(key)
    assert (await harness.wait_finished(key)).report.signal == signal.SIGKILL
    assert await harness.result("add", left=1) == 2


async def test_terminate_cancels_async_call_and_replaces_process(harness: HandlerHarness, tmp_path: Path) -> None:
    pids = harness.pids
    key = harness.start("sleep_async", mark=str(tmp_path / "mark"), begun=str(tmp_path / "begun"))
    await until((tmp_path / "begun").exists)
    harness.pool.terminate(key)
    finished = await harness.wait_finished(key)
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, "CancelledError")
    assert (tmp_path / "mark").exists()
    assert await harness.result("add_async", left=1, right=2) == 3
    assert not any(map(process_exists, pids))


async def test_busy_looping_call_does_not_block_other_calls_and_can_be_killed(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, processes=2) as harness:
        key = harness.start("spin")
        await harness.wait_started(key)
        others = harness.start_all(*(harness.launch_request("add", left=number) for number in range(200)))
        assert [result_of(await harness.wait_finished(other)) for other in others] == list(range(1, 201))
        assert key not in harness.finished
        harness.pool.kill(key)
        finished = await harness.wait_finished(key)
        assert (finished.outcome, finished.report.signal) == (Outcome.SIGNAL, signal.SIGKILL)
        await harness.wait_for_full_pool()


@pytest.mark.parametrize("end", ["terminate", "kill"])
async def test_call_terminated_while_queued_behind_another_never_starts(
    harness: HandlerHarness, tmp_path: Path, end: str
) -> None:
    mark = tmp_path / "mark"
    first, second, third = harness.start_all(
        harness.launch_request("spin"),
        harness.launch_request("vanish", mark=str(mark)),
        harness.launch_request("add", left=1),
    )
    getattr(harness.pool, end)(second)
    finished = await harness.wait_finished(second)
    assert (finished.outcome, finished.event.started_utc) == (Outcome.PREEMPTED, 0.0)
    assert first not in harness.finished
    harness.pool.kill(first)
    assert result_of(await harness.wait_finished(third)) == 2
    assert not mark.exists()


async def test_terminated_call_waiting_for_process_never_starts(harness: HandlerHarness) -> None:
    os.kill(*harness.pids, signal.SIGKILL)
    await until(lambda: not harness.children)
    key = harness.start("spin")
    harness.pool.terminate(key)
    assert (await harness.wait_finished(key)).outcome is Outcome.PREEMPTED
    assert await harness.result("add", left=1) == 2


async def test_pending_calls_returned_to_scheduler_do_not_run_locally(harness: HandlerHarness, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    os.kill(*harness.pids, signal.SIGKILL)
    await until(lambda: not harness.children)
    requeued = harness.start("vanish", mark=str(mark))
    harness.pool.requeue_waiting()
    revoked, remaining = harness.start_all(
        harness.launch_request("vanish", mark=str(mark)), harness.launch_request("add", left=1)
    )
    harness.pool.recall([revoked])
    for key in (requeued, revoked):
        assert (await harness.wait_finished(key)).outcome is Outcome.PREEMPTED
    assert result_of(await harness.wait_finished(remaining)) == 2
    assert not mark.exists()


async def test_terminated_call_does_not_start_in_another_process(harness: HandlerHarness, tmp_path: Path) -> None:
    """The process dies before it can respond to the termination request."""
    mark = tmp_path / "mark"
    first, second, third = harness.start_all(
        harness.launch_request("spin"),
        harness.launch_request("vanish", mark=str(mark)),
        harness.launch_request("add", left=1),
    )
    await harness.wait_started(first)
    (child,) = harness.children
    os.kill(child.pid, signal.SIGSTOP)
    harness.pool.terminate(second)
    os.kill(child.pid, signal.SIGKILL)
    assert (await harness.wait_finished(second)).outcome is Outcome.PREEMPTED
    assert result_of(await harness.wait_finished(third)) == 2
    assert not mark.exists()


@pytest.mark.parametrize("end", ["terminate", "kill"])
async def test_terminating_call_just_as_it_finishes_does_not_fail_other_calls(
    harness: HandlerHarness, end: str
) -> None:
    for _ in range(20):
        first, second, third = harness.start_all(*(harness.launch_request("noop") for _ in range(3)))
        await harness.wait_finished(first)
        getattr(harness.pool, end)(second)
        assert (await harness.wait_finished(second)).outcome in (Outcome.OK, Outcome.SIGNAL, Outcome.PREEMPTED)
        # A call that starts just as its process is killed is lost, which does not use up a retry.
        assert (await harness.wait_finished(third)).outcome in (Outcome.OK, Outcome.LOST)


@pytest.mark.parametrize("type", ["sleep_async", "spin"])
async def test_call_can_be_terminated_while_starting(harness: HandlerHarness, type: str) -> None:
    for _ in range(10):
        key = harness.start(type, mark="/dev/null")
        await asyncio.sleep(0)  # The call is in flight, with the termination request right behind it.
        harness.pool.terminate(key)
        assert (await harness.wait_finished(key)).outcome in TERMINATED_OUTCOMES


async def test_running_and_queued_calls_can_be_terminated_together(harness: HandlerHarness) -> None:
    """Terminate running and queued calls together: each is reported once, and the pool recovers."""
    launches = [harness.launch_request("spin") for _ in range(5)] + [
        harness.launch_request("sleep_async", mark="/dev/null") for _ in range(5)
    ]
    keys = harness.start_all(*launches)
    for key in keys:
        harness.pool.terminate(key)
    for key in keys:
        assert (await harness.wait_finished(key)).outcome in TERMINATED_OUTCOMES
    harness.pool.terminate(keys[0])
    harness.pool.kill(keys[0])
    harness.pool.kill(new_key())
    assert await harness.result("add", left=1) == 2
    await harness.wait_for_full_pool()


async def test_kill_also_kills_processes_started_by_call(harness: HandlerHarness, tmp_path: Path) -> None:
    path = tmp_path / "pids"
    key = harness.start("start_others", path=str(path))
    await until(lambda: path.exists() and path.read_text().count(" "))
    pids = [int(pid) for pid in path.read_text().split()]
    harness.pool.kill(key)
    await harness.wait_finished(key)
    assert not any(map(is_alive, pids))


async def test_closing_pool_kills_running_calls_and_requeues_waiting_ones(tmp_path: Path) -> None:
    before = child_pids()
    async with HandlerHarness(tmp_path, processes=2) as harness:
        keys = harness.start_all(*(harness.launch_request("spin") for _ in range(6)))
        await harness.until(lambda: len(harness.started) == 2)
        pids = harness.pids
    assert [harness.finished[key].outcome for key in keys].count(Outcome.SIGNAL) == 2
    assert [harness.finished[key].outcome for key in keys].count(Outcome.PREEMPTED) == 4
    await wait_until_gone(*pids)
    assert child_pids() == before


async def test_handler_process_crashes_leak_no_file_descriptors(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    async with HandlerHarness(tmp_path) as harness:
        for _ in range(5):
            await harness.run("vanish", how="exit", status=1)
    assert len(os.listdir("/proc/self/fd")) <= before  # Descriptors of earlier tests may still be closing.


@pytest.mark.parametrize("is_async", [False, True])
async def test_handler_that_swallows_termination_and_returns_does_not_succeed(
    harness: HandlerHarness, tmp_path: Path, is_async: bool
) -> None:
    started_marker = tmp_path / "begun"
    if is_async:
        key = harness.start("sleep_async", mark=str(tmp_path / "mark"), begun=str(started_marker), stubborn=True)
    else:
        key = harness.start("catch_everything", begun=str(started_marker))
    await until(started_marker.exists)
    harness.pool.terminate(key)
    finished = await harness.wait_finished(key)
    assert (finished.outcome, finished.report.result) == (Outcome.SIGNAL, b"")
