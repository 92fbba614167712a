"""Handlers that crash, hang or are terminated: which calls fail, and that the pool recovers."""

from __future__ import annotations

import asyncio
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
from tests.support.handler_stage import HandlerStage, result_of, until_gone
from tests.support.stage import is_alive, is_there, new_key, own_children, until

ROOT = Path(__file__).parents[3]
ENDED = (Outcome.SIGNAL, Outcome.EXCEPTION, Outcome.PREEMPTED)  # Interrupted, cancelled, or never started.


pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(loop_scope="module")
async def stage(shared_handlers: HandlerStage) -> HandlerStage:
    return await shared_handlers.as_new()


# -- Crashes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("params", "expected"),
    [
        ({"how": "exit", "status": 3}, (Outcome.EXIT_NONZERO, 3, None)),
        ({"how": "exit", "status": 0}, (Outcome.EXIT_NONZERO, 0, None)),
        ({"how": "kill"}, (Outcome.SIGNAL, None, signal.SIGKILL)),
        ({"how": "crash"}, (Outcome.SIGNAL, None, signal.SIGSEGV)),
    ],
    ids=["os._exit(3)", "os._exit(0)", "SIGKILL", "a crash in C"],
)
async def test_a_death_costs_the_call_and_a_process_takes_its_place(
    stage: HandlerStage, params: dict[str, Any], expected: tuple[Outcome, int | None, int | None]
) -> None:
    (before,) = stage.pids
    end = await stage.run("vanish", **params)
    assert (end.outcome, end.report.exit_code, end.report.signal) == expected
    assert end.error.type == "ProcessEnded"
    assert 0 < end.told.started_utc <= end.told.ended_utc
    await stage.until_whole()
    assert stage.pids != {before}
    assert await stage.result("add", left=1) == 2
    assert not is_there(before)


async def test_a_crash_says_where(stage: HandlerStage) -> None:
    end = await stage.run("vanish", how="crash")
    assert b"Segmentation fault" in end.report.stderr_tail
    assert b"in vanish" in end.report.stderr_tail


async def test_other_calls_run_once_when_a_process_dies(stage: HandlerStage, tmp_path: Path) -> None:
    """Earlier calls keep their results, even unsent ones, and later calls start in another process."""
    mark = str(tmp_path / "mark")
    # Warm up first: results are only buffered for types that are known to be short.
    await stage.end_of(stage.start_all(*(stage.begin("vanish") for _ in range(100)))[-1])
    begins = [stage.begin("vanish", mark=mark) for _ in range(200)]
    begins[100] = stage.begin("vanish", how="kill")
    keys = stage.start_all(*begins)
    outcomes = [(await stage.end_of(key)).outcome for key in keys]
    assert outcomes == [Outcome.OK] * 100 + [Outcome.SIGNAL] + [Outcome.OK] * 99
    assert (tmp_path / "mark").stat().st_size == 199


async def test_a_death_between_calls_costs_nothing(stage: HandlerStage) -> None:
    for _ in range(2):
        os.kill(*stage.pids, signal.SIGKILL)
        assert await stage.result("add", left=1) == 2
        await stage.until_whole()


async def test_lost_calls_do_not_count_as_failed_process_starts(tmp_path: Path) -> None:
    async with HandlerStage(tmp_path) as stage:
        for _ in range(FAILURES_MAX + 1):
            assert (await stage.run("vanish", how="corrupt")).outcome == Outcome.LOST
        assert await stage.result("add", left=1) == 2


async def test_processes_that_die_at_their_start_are_started_again_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.process_manager.BACKOFF_S_MIN", 0.001)
    async with HandlerStage(tmp_path, modules=("moody",)) as stage:
        bad = stage.place.socket + ".bad"
        os.mkfifo(bad)
        assert (await stage.run("crash")).outcome is Outcome.EXIT_NONZERO
        end = await stage.run("mood")
        assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, "NoHandler")
        assert "it exited with code 9" in end.error.message
        os.unlink(bad)
        await stage.until_whole()
        assert await stage.result("mood") == "good"


async def test_a_handler_that_writes_to_our_pipes_costs_one_attempt(stage: HandlerStage) -> None:
    end = await stage.run("scribble")
    assert (end.outcome, end.report.signal) == (Outcome.SIGNAL, signal.SIGKILL)
    assert await stage.result("add", left=1) == 2


async def test_a_dead_supervisor_costs_no_call_a_retry(tmp_path: Path) -> None:
    async with HandlerStage(tmp_path) as stage:
        running, waiting = stage.start_all(stage.begin("spin"), stage.begin("add", left=1))
        await stage.start_of(running)
        os.kill(stage.supervisor.pid, signal.SIGKILL)
        end = await stage.end_of(running)
        assert (end.outcome, end.error.type) == (Outcome.LOST, "SupervisorLost")
        assert result_of(await stage.end_of(waiting)) == 2
        await stage.until_whole()


async def test_processes_die_with_their_daemon(tmp_path: Path) -> None:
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
    await until_gone(*pids)
    os.kill(supervisor, signal.SIGTERM)


# -- Termination -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_one_of_many", [False, True])
async def test_term_breaks_a_call_off_where_it_is(stage: HandlerStage, tmp_path: Path, is_one_of_many: bool) -> None:
    mark = tmp_path / "mark"
    (before,) = stage.pids
    begun = tmp_path / "begun"
    begin = stage.begin("spin", mark=str(mark), begun=str(begun))
    if is_one_of_many:
        begin = replace(begin, spec=replace(begin.spec, params=b"[%b]" % begin.spec.params, many=True))
    (key,) = stage.start_all(begin)
    await until(begun.exists)
    stage.pool.terminate(key)
    end = await stage.end_of(key)
    assert not is_there(before), "the call must not be reported before its process is gone"
    assert (end.outcome, end.report.signal, end.error.type) == (Outcome.SIGNAL, signal.SIGTERM, "Terminated")
    assert "in spin" in end.error.traceback
    assert mark.exists(), "the handler's finally block must run"
    assert await stage.result("add", left=1) == 2


async def test_a_call_that_ignores_term_is_killed(stage: HandlerStage, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    key = stage.start("stubborn", mark=str(mark))
    await until(mark.exists)
    stage.pool.terminate(key)
    stage.pool.terminate(key)
    stage.pool.kill(key)
    assert (await stage.end_of(key)).report.signal == signal.SIGKILL
    assert await stage.result("add", left=1) == 2


async def test_an_async_call_is_cancelled_and_its_process_ends(stage: HandlerStage, tmp_path: Path) -> None:
    pids = stage.pids
    key = stage.start("sleep_async", mark=str(tmp_path / "mark"), begun=str(tmp_path / "begun"))
    await until((tmp_path / "begun").exists)
    stage.pool.terminate(key)
    end = await stage.end_of(key)
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, "CancelledError")
    assert (tmp_path / "mark").exists()
    assert await stage.result("add_async", left=1, right=2) == 3
    assert not any(map(is_there, pids))


async def test_kill_ends_a_call_and_others_go_on(tmp_path: Path) -> None:
    async with HandlerStage(tmp_path, processes=2) as stage:
        key = stage.start("spin")
        await stage.start_of(key)
        others = stage.start_all(*(stage.begin("add", left=number) for number in range(200)))
        assert [result_of(await stage.end_of(other)) for other in others] == list(range(1, 201))
        assert key not in stage.ended
        stage.pool.kill(key)
        end = await stage.end_of(key)
        assert (end.outcome, end.report.signal) == (Outcome.SIGNAL, signal.SIGKILL)
        await stage.until_whole()


@pytest.mark.parametrize("end", ["terminate", "kill"])
async def test_a_call_that_waits_behind_another_never_begins(stage: HandlerStage, tmp_path: Path, end: str) -> None:
    mark = tmp_path / "mark"
    first, second, third = stage.start_all(
        stage.begin("spin"), stage.begin("vanish", mark=str(mark)), stage.begin("add", left=1)
    )
    getattr(stage.pool, end)(second)
    told = await stage.end_of(second)
    assert (told.outcome, told.told.started_utc) == (Outcome.PREEMPTED, 0.0)
    assert first not in stage.ended
    stage.pool.kill(first)
    assert result_of(await stage.end_of(third)) == 2
    assert not mark.exists()


async def test_a_call_that_waits_for_a_process_never_begins(stage: HandlerStage) -> None:
    os.kill(*stage.pids, signal.SIGKILL)
    await until(lambda: not stage.children)
    key = stage.start("spin")
    stage.pool.terminate(key)
    assert (await stage.end_of(key)).outcome is Outcome.PREEMPTED
    assert await stage.result("add", left=1) == 2


async def test_calls_that_wait_for_a_process_are_given_back_and_do_not_run(stage: HandlerStage, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    os.kill(*stage.pids, signal.SIGKILL)
    await until(lambda: not stage.children)
    given_back = stage.start("vanish", mark=str(mark))
    stage.pool.requeue_waiting()
    taken_back, staying = stage.start_all(stage.begin("vanish", mark=str(mark)), stage.begin("add", left=1))
    stage.pool.recall([taken_back])
    for key in (given_back, taken_back):
        assert (await stage.end_of(key)).outcome is Outcome.PREEMPTED
    assert result_of(await stage.end_of(staying)) == 2
    assert not mark.exists()


async def test_a_terminated_call_does_not_start_in_another_process(stage: HandlerStage, tmp_path: Path) -> None:
    """The process dies before it can respond to the termination request."""
    mark = tmp_path / "mark"
    first, second, third = stage.start_all(
        stage.begin("spin"), stage.begin("vanish", mark=str(mark)), stage.begin("add", left=1)
    )
    await stage.start_of(first)
    (child,) = stage.children
    os.kill(child.pid, signal.SIGSTOP)
    stage.pool.terminate(second)
    os.kill(child.pid, signal.SIGKILL)
    assert (await stage.end_of(second)).outcome is Outcome.PREEMPTED
    assert result_of(await stage.end_of(third)) == 2
    assert not mark.exists()


@pytest.mark.parametrize("end", ["terminate", "kill"])
async def test_ending_a_finishing_call_does_not_fail_other_calls(stage: HandlerStage, end: str) -> None:
    for _ in range(20):
        first, second, third = stage.start_all(*(stage.begin("noop") for _ in range(3)))
        await stage.end_of(first)
        getattr(stage.pool, end)(second)
        assert (await stage.end_of(second)).outcome in (Outcome.OK, Outcome.SIGNAL, Outcome.PREEMPTED)
        # A call that starts just as its process is killed is lost, which does not use up a retry.
        assert (await stage.end_of(third)).outcome in (Outcome.OK, Outcome.LOST)


@pytest.mark.parametrize("type", ["sleep_async", "spin"])
async def test_a_call_may_be_ended_while_it_begins(stage: HandlerStage, type: str) -> None:
    for _ in range(10):
        key = stage.start(type, mark="/dev/null")
        await asyncio.sleep(0)  # The call is in flight, with the termination request right behind it.
        stage.pool.terminate(key)
        assert (await stage.end_of(key)).outcome in ENDED


async def test_calls_can_be_ended_at_any_stage(stage: HandlerStage) -> None:
    """Terminate running and queued calls together: each is reported once, and the pool recovers."""
    begins = [stage.begin("spin") for _ in range(5)] + [stage.begin("sleep_async", mark="/dev/null") for _ in range(5)]
    keys = stage.start_all(*begins)
    for key in keys:
        stage.pool.terminate(key)
    for key in keys:
        assert (await stage.end_of(key)).outcome in ENDED
    stage.pool.terminate(keys[0])
    stage.pool.kill(keys[0])
    stage.pool.kill(new_key())
    assert await stage.result("add", left=1) == 2
    await stage.until_whole()


async def test_all_that_a_call_has_started_ends_with_it(stage: HandlerStage, tmp_path: Path) -> None:
    path = tmp_path / "pids"
    key = stage.start("start_others", path=str(path))
    await until(lambda: path.exists() and path.read_text().count(" "))
    pids = [int(pid) for pid in path.read_text().split()]
    stage.pool.kill(key)
    await stage.end_of(key)
    assert not any(map(is_alive, pids))


async def test_closing_ends_and_reports_all_calls(tmp_path: Path) -> None:
    before = own_children()
    async with HandlerStage(tmp_path, processes=2) as stage:
        keys = stage.start_all(*(stage.begin("spin") for _ in range(6)))
        await stage.until(lambda: len(stage.started) == 2)
        pids = stage.pids
    assert [stage.ended[key].outcome for key in keys].count(Outcome.SIGNAL) == 2
    assert [stage.ended[key].outcome for key in keys].count(Outcome.PREEMPTED) == 4
    await until_gone(*pids)
    assert own_children() == before


async def test_no_descriptor_is_left_over(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    async with HandlerStage(tmp_path) as stage:
        for _ in range(5):
            await stage.run("vanish", how="exit", status=1)
    assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_handler_that_returns_after_terminate_has_not_succeeded(
    stage: HandlerStage, tmp_path: Path, is_async: bool
) -> None:
    begun = tmp_path / "begun"
    if is_async:
        key = stage.start("sleep_async", mark=str(tmp_path / "mark"), begun=str(begun), stubborn=True)
    else:
        key = stage.start("catch_everything", begun=str(begun))
    await until(begun.exists)
    stage.pool.terminate(key)
    end = await stage.end_of(key)
    assert (end.outcome, end.report.result) == (Outcome.SIGNAL, b"")
