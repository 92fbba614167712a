"""Terminating attempts, and cleaning up every process that they started."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.protocol.messages import AttemptKey
from tests.support.gate import NOT_APPLICABLE
from tests.support.runner_harness import CommandHarness, is_alive, needs_root, new_key, process_exists, unblock, until
from tests.worker.programs import DAEMON, HIDDEN, PYTHON

pytestmark = pytest.mark.asyncio(loop_scope="package")

# A child in the task's process group, one in another group, and a daemon. All but the second ignore SIGTERM.
SPAWN_CHILDREN = f"trap '' TERM; sleep 1000 & echo $!; timeout 1000 sleep 1000 & echo $!; {DAEMON}"


async def _start(stage: CommandHarness, script: str, lines: int, **spec: Any) -> tuple[AttemptKey, list[int]]:
    """Start a task and read `lines` PIDs from its output."""
    key = stage.start(shell=script, **spec)
    follower = stage.follow(key)
    pids = [int(await follower.line()) for _ in range(lines)]
    await follower.close()
    return key, pids


async def _kill(stage: CommandHarness, *keys: AttemptKey) -> None:
    for key in keys:
        stage.runner.kill(key)
        finished = await stage.wait_finished(key)
        assert (finished.outcome, finished.report.signal, finished.report.error) == (
            Outcome.SIGNAL,
            signal.SIGKILL,
            None,
        )


async def test_terminate_signals_whole_process_group(stage: CommandHarness) -> None:
    child = "(trap 'echo child; exit' TERM; echo; sleep 1000 & wait)"
    key = stage.start(shell=f"trap 'echo parent; wait; exit 9' TERM; {child} & echo; wait")
    follower = stage.follow(key)
    assert [await follower.line(), await follower.line()] == ["", ""]
    await stage.wait_started(key)
    stage.runner.terminate(key)
    finished = await stage.wait_finished(key)
    assert sorted(finished.stdout.split()) == ["child", "parent"]
    assert (finished.outcome, finished.report.exit_code) == (Outcome.EXIT_NONZERO, 9)
    assert finished.event.started_utc == (await stage.wait_started(key)).started_utc
    await follower.close()


async def test_command_exiting_0_after_sigterm_is_reported_as_preempted(stage: CommandHarness) -> None:
    key, _ = await _start(stage, "trap 'exit 0' TERM; sleep 1000 & echo $!; wait", 1)
    stage.runner.terminate(key)
    finished = await stage.wait_finished(key)
    assert (finished.outcome, finished.report.exit_code) == (Outcome.PREEMPTED, 0)


async def test_terminate_also_ends_task_suspended_by_sigstop(stage: CommandHarness) -> None:
    key, (pid,) = await _start(stage, "echo $$; kill -STOP $$; exec sleep 1000", 1)
    await until(lambda: ") T " in Path(f"/proc/{pid}/stat").read_text())
    stage.runner.terminate(key)
    assert (await stage.wait_finished(key)).report.signal == signal.SIGTERM


async def test_kill_reaches_all_descendants_but_no_other_task(stage: CommandHarness) -> None:
    key, pids = await _start(stage, f"{SPAWN_CHILDREN} sleep 1000", 3)
    other, others = await _start(stage, f"{SPAWN_CHILDREN} sleep 1000", 3)
    assert (await stage.run("true")).outcome is Outcome.OK
    stage.runner.terminate(key)
    await _kill(stage, key)
    assert not any(map(is_alive, pids))
    assert all(map(is_alive, others))
    await _kill(stage, other)
    assert stage.processes() == []


async def test_leftover_processes_are_killed_and_reported_while_other_tasks_run(stage: CommandHarness) -> None:
    other, others = await _start(stage, f"{HIDDEN} sleep 1000", 1)
    odd_name = (
        f'{PYTHON} -c \'open("/proc/self/comm", "wb").write(b"\\xff"); import time; time.sleep(1000)\' & echo $!;'
    )
    scripts = {
        f"{SPAWN_CHILDREN} exit 0": (Outcome.OK, "sleep"),
        f"{SPAWN_CHILDREN} exit 4": (Outcome.EXIT_NONZERO, "timeout"),
        HIDDEN: (Outcome.OK, "sleep"),
        HIDDEN.replace("env -i", f"env -i TASKD_FENCE={other.fence}"): (Outcome.OK, "sleep"),
        odd_name: (Outcome.OK, "\\xff"),
    }
    keys = [stage.start(shell=script) for script in scripts]
    for key, (outcome, name) in zip(keys, scripts.values(), strict=True):
        finished = await stage.wait_finished(key)
        assert (finished.outcome, finished.report.error) == (outcome, None)
        assert [pid for pid in finished.stdout.split() if process_exists(int(pid))] == [], (
            "leftover processes must be gone before the slot is released"
        )
        [warning] = finished.report.warnings
        assert "were killed after 2 s" in warning
        assert name in warning
    assert is_alive(others[0])
    await _kill(stage, other)
    assert stage.processes() == []


async def test_background_processes_get_time_to_exit_after_command_finishes(stage: CommandHarness) -> None:
    finished = await stage.run(shell="mkfifo go; (read line < go; echo late) & exec 3> go")
    assert (finished.outcome, finished.stdout, finished.report.warnings) == (Outcome.OK, "late\n", ())


async def test_child_gets_grace_period_after_its_shell_dies(stage: CommandHarness) -> None:
    program = "trap 'read line < go; echo saved; exit' TERM; echo $$; sleep 1000 & wait"
    key, (shell, pid) = await _start(
        stage, 'mkfifo go; echo $$; setsid sh -c "$PROGRAM"; true', 2, env={"PROGRAM": program}
    )
    stage.runner.terminate(key)
    await until(lambda: not process_exists(shell))
    unblock(pid)
    finished = await stage.wait_finished(key)
    assert (finished.report.signal, finished.stdout.split()[-1]) == (signal.SIGTERM, "saved")


async def test_command_that_exited_before_terminate_succeeds(stage: CommandHarness) -> None:
    key, (shell, pid) = await _start(stage, "mkfifo go; echo $$; (read a < go; echo late) & echo $!; exec sleep 0.2", 2)
    await until(lambda: not process_exists(shell))
    stage.runner.terminate(key)
    await stage.run("true")  # A round trip ensures that the supervisor forwarded it.
    unblock(pid)
    finished = await stage.wait_finished(key)
    assert (finished.outcome, finished.stdout.split()[-1]) == (Outcome.OK, "late")


@pytest.mark.parametrize(
    ("script", "exit_code", "number"),
    [("sleep 1000", None, signal.SIGTERM), ("trap 'exit 0' TERM", 0, None), ("trap '' TERM", None, signal.SIGKILL)],
)
async def test_command_exceeding_time_limit_times_out(
    stage: CommandHarness, script: str, exit_code: int | None, number: int | None
) -> None:
    finished = await stage.run(shell=f"{script}; sleep 1000 & wait", timeout_s=0.5, grace_s=0.5)
    assert (finished.outcome, finished.report.exit_code, finished.report.signal) == (Outcome.TIMEOUT, exit_code, number)
    assert stage.processes() == []


async def test_orphaned_child_process_of_task_is_reaped_when_it_exits(stage: CommandHarness) -> None:
    key, (pid,) = await _start(stage, f"{DAEMON} sleep 1000", 1)
    os.kill(pid, signal.SIGKILL)
    await until(lambda: not process_exists(pid))
    await _kill(stage, key)


async def test_attempt_can_be_stopped_before_its_process_starts(stage: CommandHarness) -> None:
    keys = [new_key() for _ in range(40)]
    stage.runner.start([LaunchRequest(key, TaskSpec("command", argv=("sleep", "1000"))) for key in keys])
    stage.runner.terminate(keys[38])
    stage.runner.kill(keys[39])
    assert (await stage.wait_finished(keys[38])).report.signal == signal.SIGTERM
    await _kill(stage, *keys[:38], keys[39])
    assert stage.processes() == []


async def test_closing_command_runner_kills_and_reports_all_attempts(directory: Path) -> None:
    async with CommandHarness(directory) as stage:
        keys = [stage.start(shell=f"{DAEMON} sleep 1000") for _ in range(10)]
        await stage.wait_started(keys[0])
        for key in keys[:3]:
            stage.runner.kill(key)
            stage.runner.kill(key)
        stage.runner.terminate(new_key())
        stage.runner.kill(new_key())
    assert {stage.finished[key].report.signal for key in keys} == {signal.SIGKILL}
    assert not process_exists(stage.supervisor.pid)


_V1 = Path("/sys/fs/cgroup/memory")


@needs_root
@pytest.mark.skipif(
    not (_V1 / "memory.limit_in_bytes").exists(), reason=NOT_APPLICABLE + "needs a memory controller of cgroup v1"
)
async def test_task_killed_by_sigkill_is_not_reported_as_oom_after_unrelated_oom_kill(stage: CommandHarness) -> None:
    other, (other_pid,) = await _start(stage, "echo $$; exec sleep 1000", 1)
    group = _V1 / f"taskd-test-{os.getpid()}"
    group.mkdir()
    (group / "memory.limit_in_bytes").write_text(str(32 << 20))
    (group / "tasks").chmod(0o666)
    try:
        script = f"exec {PYTHON} -c 'x = bytearray(512 << 20)'"
        key = stage.start(shell=f"echo $$; until grep -q taskd-test /proc/$$/cgroup; do sleep 0.01; done; {script}")
        pid = await stage.follow(key).line()
        (group / "tasks").write_text(pid)
        assert (await stage.wait_finished(key)).report.signal == signal.SIGKILL
        os.kill(other_pid, signal.SIGKILL)
        assert (await stage.wait_finished(other)).outcome is Outcome.SIGNAL
    finally:
        group.rmdir()
