"""Terminating attempts, and cleaning up every process that they started."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.protocol.messages import AttemptKey
from tests.support.gate import NOT_APPLICABLE
from tests.support.stage import Stage, is_alive, is_there, let_go, needs_root, new_key, until
from tests.worker.programs import DAEMON, HIDDEN, PYTHON

pytestmark = pytest.mark.asyncio(loop_scope="package")

# A child in the task's process group, one in another group, and a daemon. All but the second ignore SIGTERM.
FAMILY = f"trap '' TERM; sleep 1000 & echo $!; timeout 1000 sleep 1000 & echo $!; {DAEMON}"


async def _start(stage: Stage, script: str, lines: int, **spec: Any) -> tuple[AttemptKey, list[int]]:
    """Start a task and read `lines` PIDs from its output."""
    key = stage.start(shell=script, **spec)
    follower = stage.follow(key)
    pids = [int(await follower.line()) for _ in range(lines)]
    await follower.close()
    return key, pids


async def _kill(stage: Stage, *keys: AttemptKey) -> None:
    for key in keys:
        stage.kind.kill(key)
        end = await stage.end_of(key)
        assert (end.outcome, end.report.signal, end.report.error) == (Outcome.SIGNAL, signal.SIGKILL, None)


async def test_terminate_is_for_the_whole_group(stage: Stage) -> None:
    child = "(trap 'echo child; exit' TERM; echo; sleep 1000 & wait)"
    key = stage.start(shell=f"trap 'echo parent; wait; exit 9' TERM; {child} & echo; wait")
    follower = stage.follow(key)
    assert [await follower.line(), await follower.line()] == ["", ""]
    await stage.start_of(key)
    stage.kind.terminate(key)
    end = await stage.end_of(key)
    assert sorted(end.stdout.split()) == ["child", "parent"]
    assert (end.outcome, end.report.exit_code) == (Outcome.EXIT_NONZERO, 9)
    assert end.told.started_utc == (await stage.start_of(key)).started_utc
    await follower.close()


async def test_a_command_that_exits_with_0_after_terminate_has_not_succeeded(stage: Stage) -> None:
    key, _ = await _start(stage, "trap 'exit 0' TERM; sleep 1000 & echo $!; wait", 1)
    stage.kind.terminate(key)
    end = await stage.end_of(key)
    assert (end.outcome, end.report.exit_code) == (Outcome.PREEMPTED, 0)


async def test_a_stopped_task_receives_terminate(stage: Stage) -> None:
    key, (pid,) = await _start(stage, "echo $$; kill -STOP $$; exec sleep 1000", 1)
    await until(lambda: ") T " in Path(f"/proc/{pid}/stat").read_text())
    stage.kind.terminate(key)
    assert (await stage.end_of(key)).report.signal == signal.SIGTERM


async def test_kill_ends_all_descendants_and_no_other_task(stage: Stage) -> None:
    key, pids = await _start(stage, f"{FAMILY} sleep 1000", 3)
    other, others = await _start(stage, f"{FAMILY} sleep 1000", 3)
    assert (await stage.run("true")).outcome is Outcome.OK
    stage.kind.terminate(key)
    await _kill(stage, key)
    assert not any(map(is_alive, pids))
    assert all(map(is_alive, others))
    await _kill(stage, other)
    assert stage.processes() == []


async def test_leftover_processes_are_killed_and_named_while_other_tasks_run(stage: Stage) -> None:
    other, others = await _start(stage, f"{HIDDEN} sleep 1000", 1)
    odd_name = (
        f'{PYTHON} -c \'open("/proc/self/comm", "wb").write(b"\\xff"); import time; time.sleep(1000)\' & echo $!;'
    )
    scripts = {
        f"{FAMILY} exit 0": (Outcome.OK, "sleep"),
        f"{FAMILY} exit 4": (Outcome.EXIT_NONZERO, "timeout"),
        HIDDEN: (Outcome.OK, "sleep"),
        HIDDEN.replace("env -i", f"env -i TASKD_FENCE={other.fence}"): (Outcome.OK, "sleep"),
        odd_name: (Outcome.OK, "\\xff"),
    }
    keys = [stage.start(shell=script) for script in scripts]
    for key, (outcome, name) in zip(keys, scripts.values(), strict=True):
        end = await stage.end_of(key)
        assert (end.outcome, end.report.error) == (outcome, None)
        assert [pid for pid in end.stdout.split() if is_there(int(pid))] == [], (
            "leftover processes must be gone before the slot is released"
        )
        [warning] = end.report.warnings
        assert "were killed after 2 s" in warning
        assert name in warning
    assert is_alive(others[0])
    await _kill(stage, other)
    assert stage.processes() == []


async def test_leftover_processes_may_finish(stage: Stage) -> None:
    end = await stage.run(shell="mkfifo go; (read line < go; echo late) & exec 3> go")
    assert (end.outcome, end.stdout, end.report.warnings) == (Outcome.OK, "late\n", ())


async def test_after_terminate_a_program_can_save_its_state_although_its_shell_has_died(stage: Stage) -> None:
    program = "trap 'read line < go; echo saved; exit' TERM; echo $$; sleep 1000 & wait"
    key, (shell, pid) = await _start(
        stage, 'mkfifo go; echo $$; setsid sh -c "$PROGRAM"; true', 2, env={"PROGRAM": program}
    )
    stage.kind.terminate(key)
    await until(lambda: not is_there(shell))
    let_go(pid)
    end = await stage.end_of(key)
    assert (end.report.signal, end.stdout.split()[-1]) == (signal.SIGTERM, "saved")


async def test_a_command_that_had_exited_before_terminate_has_succeeded(stage: Stage) -> None:
    key, (shell, pid) = await _start(stage, "mkfifo go; echo $$; (read a < go; echo late) & echo $!; exec sleep 0.2", 2)
    await until(lambda: not is_there(shell))
    stage.kind.terminate(key)
    await stage.run("true")  # A round trip ensures that the supervisor forwarded it.
    let_go(pid)
    end = await stage.end_of(key)
    assert (end.outcome, end.stdout.split()[-1]) == (Outcome.OK, "late")


@pytest.mark.parametrize(
    ("script", "exit_code", "number"),
    [("sleep 1000", None, signal.SIGTERM), ("trap 'exit 0' TERM", 0, None), ("trap '' TERM", None, signal.SIGKILL)],
)
async def test_a_command_that_exceeds_its_time_limit_has_timed_out(
    stage: Stage, script: str, exit_code: int | None, number: int | None
) -> None:
    end = await stage.run(shell=f"{script}; sleep 1000 & wait", timeout_s=0.5, grace_s=0.5)
    assert (end.outcome, end.report.exit_code, end.report.signal) == (Outcome.TIMEOUT, exit_code, number)
    assert stage.processes() == []


async def test_an_orphan_that_ends_by_itself_is_reaped(stage: Stage) -> None:
    key, (pid,) = await _start(stage, f"{DAEMON} sleep 1000", 1)
    os.kill(pid, signal.SIGKILL)
    await until(lambda: not is_there(pid))
    await _kill(stage, key)


async def test_attempt_ended_before_its_process_began(stage: Stage) -> None:
    keys = [new_key() for _ in range(40)]
    stage.kind.start([LaunchRequest(key, TaskSpec("command", argv=("sleep", "1000"))) for key in keys])
    stage.kind.terminate(keys[38])
    stage.kind.kill(keys[39])
    assert (await stage.end_of(keys[38])).report.signal == signal.SIGTERM
    await _kill(stage, *keys[:38], keys[39])
    assert stage.processes() == []


async def test_close_ends_and_reports_all_attempts(directory: Path) -> None:
    async with Stage(directory) as stage:
        keys = [stage.start(shell=f"{DAEMON} sleep 1000") for _ in range(10)]
        await stage.start_of(keys[0])
        for key in keys[:3]:
            stage.kind.kill(key)
            stage.kind.kill(key)
        stage.kind.terminate(new_key())
        stage.kind.kill(new_key())
    assert {stage.ended[key].report.signal for key in keys} == {signal.SIGKILL}
    assert not is_there(stage.supervisor.pid)


_V1 = Path("/sys/fs/cgroup/memory")


@needs_root
@pytest.mark.skipif(
    not (_V1 / "memory.limit_in_bytes").exists(), reason=NOT_APPLICABLE + "needs a memory controller of cgroup v1"
)
async def test_the_kernel_killing_another_process_for_memory_changes_no_outcome(stage: Stage) -> None:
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
        assert (await stage.end_of(key)).report.signal == signal.SIGKILL
        os.kill(other_pid, signal.SIGKILL)
        assert (await stage.end_of(other)).outcome is Outcome.SIGNAL
    finally:
        group.rmdir()
