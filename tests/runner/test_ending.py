"""How attempts are ended, and that nothing they started outlives them."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from taskd.core.effects import Begin
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.protocol.messages import AttemptKey
from tests.runner.stage import Stage, is_alive, is_there, needs_root, new_key, until
from tests.runner.test_command import PYTHON

pytestmark = pytest.mark.asyncio(loop_scope="package")

# Starts a process in a session of its own, whose parent ends, and prints its id.
DAEMON = """
mkfifo up
( (cd .; exec env TERM=x setsid sh -c 'echo $$ > "$1/up"; exec sleep 1000' sh "$TASKD_TASK_DIR" > /dev/null 2>&1) & )
read pid < up; echo $pid
"""
# Besides a child in its group, and one in a group of its own. All but that ignore TERM.
FAMILY = f"trap '' TERM; sleep 1000 & echo $!; timeout 1000 sleep 1000 & echo $!; {DAEMON}"
# One whose environment is empty. It stands in /.
HIDDEN = DAEMON.replace("cd .", "cd /").replace("env TERM=x", "env -i")


async def _start(stage: Stage, script: str, lines: int) -> tuple[AttemptKey, list[int]]:
    """Start a task that prints process ids."""
    key = stage.start(shell=script)
    follower = stage.follow(key)
    pids = [int(await follower.line()) for _ in range(lines)]
    await follower.close()
    assert all(map(is_alive, pids))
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
    stage.kind.terminate(key)
    end = await stage.end_of(key)
    assert sorted(end.stdout.split()) == ["child", "parent"]
    assert (end.outcome, end.report.exit_code) == (Outcome.EXIT_NONZERO, 9)
    assert end.told.started_s == (await stage.start_of(key)).started_s
    await follower.close()


async def test_a_command_that_exits_with_0_after_terminate_has_not_succeeded(stage: Stage) -> None:
    key, _ = await _start(stage, "trap 'exit 0' TERM; sleep 1000 & echo $!; wait", 1)
    stage.kind.terminate(key)
    end = await stage.end_of(key)
    assert (end.outcome, end.report.exit_code) == (Outcome.PREEMPTED, 0)


async def test_stopped_task_hears_terminate(stage: Stage) -> None:
    key, (pid,) = await _start(stage, "echo $$; kill -STOP $$; exec sleep 1000", 1)
    await until(lambda: ") T " in Path(f"/proc/{pid}/stat").read_text())
    stage.kind.terminate(key)
    assert (await stage.end_of(key)).report.signal == signal.SIGTERM


async def test_kill_takes_the_whole_family_and_no_other(stage: Stage) -> None:
    key, pids = await _start(stage, f"{FAMILY} sleep 1000", 3)
    other, others = await _start(stage, f"{FAMILY} sleep 1000", 3)
    assert (await stage.run("true")).outcome is Outcome.OK
    stage.kind.terminate(key)
    await _kill(stage, key)
    assert not any(map(is_alive, pids))
    assert all(map(is_alive, others))
    await _kill(stage, other)
    assert stage.processes() == []


@pytest.mark.parametrize(("last", "outcome"), [("exit 0", Outcome.OK), ("exit 4", Outcome.EXIT_NONZERO)])
async def test_end_of_the_first_process_is_the_end_of_the_family(stage: Stage, last: str, outcome: Outcome) -> None:
    end = await stage.run(shell=FAMILY + last)
    assert (end.outcome, end.report.error) == (outcome, None)
    assert [pid for pid in end.stdout.split() if is_alive(int(pid))] == []
    assert stage.processes() == []


async def test_stray_that_ends_by_itself_is_reaped(stage: Stage) -> None:
    key, (pid,) = await _start(stage, f"{DAEMON} sleep 1000", 1)
    os.kill(pid, signal.SIGKILL)
    await until(lambda: not is_there(pid))
    await _kill(stage, key)


@pytest.mark.parametrize("script", [HIDDEN, HIDDEN.replace("env -i", "env -i TASKD_FENCE=1.2")])
async def test_a_stray_that_hides_ends_with_the_only_attempt_that_can_have_started_it(
    stage: Stage, script: str
) -> None:
    end = await stage.run(shell=script)
    assert not is_alive(int(end.stdout)), "before the end was told, and the slot free"
    key, (pid,) = await _start(stage, f"{script} sleep 1000", 1)
    await _kill(stage, key)
    assert not is_alive(pid)


async def test_a_stray_in_its_directory_ends_with_its_attempt_whoever_else_runs(stage: Stage) -> None:
    other, _ = await _start(stage, "echo $$; sleep 1000", 1)
    end = await stage.run(shell=HIDDEN.replace("cd /;", "mkdir in; cd in;"))
    assert not is_alive(int(end.stdout))
    await _kill(stage, other)


async def test_a_stray_that_may_be_anothers_lives_as_long_as_that(stage: Stage) -> None:
    """Nobody can tell which of the two has started it; only one that began later cannot have."""
    other, _ = await _start(stage, "echo $$; sleep 1000", 1)
    key, (pid,) = await _start(stage, f"{HIDDEN} sleep 1000", 1)
    assert (await stage.run("true")).outcome is Outcome.OK, "now it was seen"
    later, _ = await _start(stage, "echo $$; sleep 1000", 1)
    await _kill(stage, other)
    assert is_alive(pid), "its own attempt runs"
    await _kill(stage, key)
    assert not is_alive(pid), "the later one cannot have started it"
    await _kill(stage, later)


async def test_attempt_ended_before_its_process_began(stage: Stage) -> None:
    keys = [new_key() for _ in range(40)]
    stage.kind.start([Begin(key, TaskSpec("command", argv=("sleep", "1000"))) for key in keys])
    stage.kind.terminate(keys[38])
    stage.kind.kill(keys[39])
    assert (await stage.end_of(keys[38])).report.signal == signal.SIGTERM
    await _kill(stage, *keys[:38], keys[39])
    assert stage.processes() == []


async def test_close_ends_and_tells_all(directory: Path) -> None:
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
@pytest.mark.skipif(not (_V1 / "memory.limit_in_bytes").exists(), reason="needs a memory controller of cgroup v1")
@pytest.mark.parametrize(("exec", "signalled"), [("exec", signal.SIGKILL), ("", None)])
async def test_killed_for_want_of_memory_is_told_from_killed(stage: Stage, exec: str, signalled: int | None) -> None:
    group = _V1 / f"taskd-test-{os.getpid()}"
    group.mkdir()
    (group / "memory.limit_in_bytes").write_text(str(32 << 20))
    (group / "tasks").chmod(0o666)
    try:
        script = f"{exec} {PYTHON} -c 'x = bytearray(512 << 20)'; exit $?"
        key = stage.start(shell=f"echo $$; until grep -q taskd-test /proc/$$/cgroup; do sleep 0.01; done; {script}")
        pid = await stage.follow(key).line()
        (group / "tasks").write_text(pid)
        end = await stage.end_of(key)
        assert (end.outcome, end.report.signal) == (Outcome.OOM, signalled)
    finally:
        group.rmdir()
