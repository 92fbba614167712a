"""Real cgroup v2 limits, tested as root in a VM.

Covers memory, PID and CPU limits and killing whole process trees, for tasks of root and of another user. Also checks
that tasks yield the CPU to interactive users.
"""

import asyncio
import contextlib
import json
import os
import re
import signal
import struct
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from taskd.core.effects import ConnectStream
from taskd.core.tasks.spec import Outcome
from taskd.protocol.messages import AttemptKey
from taskd.util.ipc.stream_frames import UPGRADE_RESPONSE, FrameKind
from taskd.worker.supervisor.cgroups import CgroupTree, set_up_delegated_tree
from tests.support.runner_harness import USER, CommandHarness, process_exists, traversable_directory, until

ROOT = Path("/sys/fs/cgroup")
USER_SLICE, SLICE = ROOT / "user.slice", ROOT / "taskd.slice"
UNIT = Path("/taskd/taskd/systemd/taskd.slice")
MIB = 1 << 20
GROW = "x = bytearray({bytes}); print(len(x), flush=True)"
LARGE = f"""{sys.executable} -c 'import signal; kept = b"x" * {100 * MIB}; signal.pause()'"""
FORK = """
import os, time
count = 0
try:
    while count < 100:
        if os.fork() == 0:
            time.sleep(1000)
        count += 1
except BlockingIOError:
    print(count, flush=True)
"""

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def enter_delegated_cgroup() -> None:
    """Create systemd's cgroup layout and move this process into a delegated cgroup."""
    ours = SLICE / "taskd-tasks.service"
    for group in (USER_SLICE, ours):
        group.mkdir(parents=True)
    for parent in (ROOT, SLICE):
        (parent / "cgroup.subtree_control").write_text("+cpu +memory +pids")
    (weight,) = re.findall(r"^CPUWeight=(\d+)$", UNIT.read_text(), re.MULTILINE)
    (SLICE / "cpu.weight").write_text(weight)
    os.setxattr(ours, "user.delegate", b"1")
    (ours / "cgroup.procs").write_text(str(os.getpid()))


@pytest.fixture(scope="module")
def cgroups() -> None:
    found = set_up_delegated_tree()
    assert isinstance(found, CgroupTree), found
    assert found.controllers == {"cpu", "memory", "pids"}


@pytest.fixture(params=["", USER], ids=["root", USER])
async def stage(request: pytest.FixtureRequest, cgroups: None) -> AsyncIterator[CommandHarness]:
    with traversable_directory() as directory:
        async with CommandHarness(directory, user=request.param) as stage:
            yield stage
        assert not list(SLICE.glob("*/tasks/attempt-*")), "cgroups must be removed with their attempts"


async def test_exceeding_memory_limit_kills_task_as_oom(stage: CommandHarness) -> None:
    limit = 64 * MIB
    result = await stage.run(
        "/bin/sh", "-c", f'sleep 1000 & {sys.executable} -c "{GROW.format(bytes=4 * limit)}"; echo survived',
        resources={"memory": limit * 1000},
    )  # fmt: skip
    assert result.outcome is Outcome.OOM, result.report
    assert "raise --memory" in result.error.message
    assert "survived" not in result.stdout, "the whole task must be killed, including the shell"
    assert result.report.memory_peak_bytes <= limit * 1.2
    within = await stage.run(sys.executable, "-c", GROW.format(bytes=limit // 4), resources={"memory": limit * 1000})
    assert (within.outcome, within.stdout) == (Outcome.OK, f"{limit // 4}\n"), within.report


async def group_left_by(shim: int) -> Path:
    """Wait until the shim with this PID has left its cgroup, and return that cgroup."""
    (group,) = SLICE.glob(f"*/tasks/shim-{shim}")
    await until(lambda: (group / "memory.oom.group").read_text() == "1\n")
    return group


async def test_oom_killer_kills_all_processes_of_high_memory_task_but_not_its_shim(stage: CommandHarness) -> None:
    """The kernel would not wait for processes that the shim kills, and could kill another task while they exit."""
    key = stage.start(shell=f"sleep 1000 & echo $PPID; {LARGE}; wait")
    group = await group_left_by(int(await stage.follow(key).line()))
    (group / "memory.max").write_text(str(48 * MIB))  # The write returns after the kill.
    assert "oom_group_kill 1" in (group / "memory.events").read_text()
    assert (await stage.wait_finished(key)).outcome is Outcome.OOM


async def test_reused_shim_rejoins_its_cgroup_after_high_memory_task(stage: CommandHarness) -> None:
    shim_group = f"{SLICE}/taskd-tasks.service/tasks/shim-$PPID"
    waits = f"until grep -q 1 {shim_group}/memory.oom.group; do sleep 0.1; done"
    holds = f"import os; kept = b'x' * {100 * MIB}; os.system('{waits}')"
    script = f'echo $PPID $(cat /proc/self/cgroup {shim_group}/memory.oom.group); {sys.executable} -c "{holds}"'
    shims: list[str] = []
    while len(set(shims)) == len(shims):  # Repeat until a shim is reused.
        assert len(shims) < 10
        shim, membership, is_killed_whole = (await stage.run(shell=script)).stdout.split()
        assert (Path(membership).name, is_killed_whole) == (f"shim-{shim}", "0")
        shims.append(shim)


async def test_sigkill_and_nonzero_exit_under_memory_limit_are_not_reported_as_oom(stage: CommandHarness) -> None:
    killed = await stage.run("/bin/sh", "-c", "kill -9 $$", resources={"memory": 64 * MIB * 1000})
    assert (killed.outcome, killed.report.signal) == (Outcome.SIGNAL, signal.SIGKILL)
    failed = await stage.run("/bin/sh", "-c", "exit 3", resources={"memory": 64 * MIB * 1000})
    assert failed.outcome is Outcome.EXIT_NONZERO


async def test_pid_limit_contains_fork_bomb(stage: CommandHarness) -> None:
    result = await stage.run(sys.executable, "-c", FORK, resources={"pids": 8_000})
    assert (result.outcome, result.stdout) == (Outcome.OK, "7\n"), result.report
    assert (await stage.run("/bin/true", resources={"pids": 8_000})).outcome is Outcome.OK


async def test_cpu_quota_throttles_busy_loops(stage: CommandHarness) -> None:
    # Two busy loops share half a CPU; their CPU time shows how much they were throttled.
    script = "import time\nend = time.monotonic() + 3\nwhile time.monotonic() < end: pass"
    started_at = time.monotonic()
    result = await stage.run(
        "/bin/sh", "-c", f"{sys.executable} -c '{script}' & {sys.executable} -c '{script}'; wait",
        resources={"cpus": 500},
    )  # fmt: skip
    elapsed_s = time.monotonic() - started_at
    assert result.outcome is Outcome.OK, result.report
    assert 0 < result.report.cpu_s < 0.75 * elapsed_s


async def test_kill_reaches_detached_descendants(stage: CommandHarness) -> None:
    # No marker in its environment, a separate session, and ignores SIGTERM, SIGHUP and SIGINT.
    stray = "env -i /bin/setsid /bin/sh -c \"trap '' TERM HUP INT; echo $$ > pid; while :; do sleep 1000; done\""
    key = stage.start("/bin/sh", "-c", f"{stray} & while [ ! -s pid ]; do sleep 0.01; done; cat pid; sleep 1000",
                      resources={"cpus": 1000})  # fmt: skip
    follower = stage.follow(key)
    pid = int(await follower.line())
    assert process_exists(pid)
    stage.runner.kill(key)
    assert (await stage.wait_finished(key)).outcome is Outcome.SIGNAL
    await until(lambda: not process_exists(pid))
    await follower.close()


async def test_timeout_and_terminate_stop_task_in_cgroup(stage: CommandHarness) -> None:
    script, cpus = "trap 'exit 0' TERM; echo ready; sleep 1000 & wait", {"cpus": 1000}
    timed = await stage.run(shell="trap '' TERM; sleep 1000", resources=cpus, timeout_s=2.0, grace_s=0.5)
    assert (timed.outcome, timed.report.signal) == (Outcome.TIMEOUT, signal.SIGKILL)
    key = stage.start(shell=script, resources=cpus, grace_s=0.5)
    assert await stage.follow(key).line() == "ready"
    stage.runner.terminate(key)
    assert (await stage.wait_finished(key)).outcome is Outcome.PREEMPTED


async def test_shim_runs_outside_task_cgroup_and_its_death_removes_cgroup(stage: CommandHarness) -> None:
    script = "setsid sleep 1000 & kill -9 $PPID; sleep 1000"
    outside = await stage.run(shell="cat /proc/$PPID/cgroup", resources={"pids": 8_000})
    assert "/tasks/shim-" in outside.stdout
    assert (await stage.run(shell=script, resources={"pids": 8_000})).outcome is Outcome.LOST
    assert stage.processes() == []


@contextlib.asynccontextmanager
async def harness_with_exec() -> AsyncIterator[tuple[CommandHarness, Callable[[AttemptKey, str], Awaitable[Streams]]]]:
    """Yield a supervisor harness and a function that starts a script in one of its tasks, as `taskd exec` does."""
    streams: asyncio.Queue[Streams] = asyncio.Queue()

    async def start_in(key: AttemptKey, script: str) -> Streams:
        stage.runner.connect_stream(ConnectStream(key, "stream"))
        reader, writer = await streams.get()
        request = json.dumps({"kind": "process", "argv": ["/bin/sh", "-c", script]}).encode()
        writer.write(UPGRADE_RESPONSE + frame(FrameKind.OPEN, request))
        return reader, writer

    with traversable_directory() as directory:
        socket = str(directory / "files.sock")
        file_server = await asyncio.start_unix_server(lambda *ends: streams.put_nowait(ends), socket)
        async with asyncio.timeout(120), file_server, CommandHarness(directory, files=(socket, "key")) as stage:
            yield stage, start_in


async def test_exec_command_shares_cgroup_and_limits_of_its_task(cgroups: None) -> None:
    limit = 64 * MIB
    script = f'cat /proc/self/cgroup; read go; {sys.executable} -c "{GROW.format(bytes=4 * limit)}"'
    async with harness_with_exec() as (stage, start_in):
        key = stage.start("/bin/sh", "-c", "cat /proc/self/cgroup; sleep 1000", resources={"memory": limit * 1000})
        group = await stage.follow(key).line()
        reader, writer = await start_in(key, script)
        await reader.readuntil(group.encode())
        writer.write(frame(FrameKind.DATA, b"go\n"))
        assert (await stage.wait_finished(key)).outcome is Outcome.OOM
        writer.close()


async def test_exec_command_joins_task_cgroup_even_after_shim_has_moved_out_of_it(cgroups: None) -> None:
    async with harness_with_exec() as (stage, start_in):
        key = stage.start(shell=f"echo $PPID; {LARGE}")
        group = await group_left_by(int(await stage.follow(key).line()))
        reader, writer = await start_in(key, "cat /proc/self/cgroup")
        await reader.readuntil(group.name.encode())
        writer.close()
        stage.runner.kill(key)
        await stage.wait_finished(key)


def frame(kind: FrameKind, content: bytes) -> bytes:
    return struct.pack("!BI", kind, len(content)) + content


async def test_task_with_memory_limit_runs_as_configured_user_in_dedicated_cgroup(stage: CommandHarness) -> None:
    script = "id -un; cat /proc/self/cgroup; grep CapEff /proc/self/status"
    result = await stage.run("/bin/sh", "-c", script, resources={"memory": 64 * MIB * 1000})
    user, group, capabilities = result.stdout.splitlines()
    assert "/attempt-" in group
    assert user == (stage.supervisor.user or "root")
    assert (int(capabilities.split()[1], 16) == 0) is (user != "root")


@pytest.mark.parametrize("stage", [USER], indirect=True)
async def test_interactive_users_get_cpu_priority_over_tasks(stage: CommandHarness) -> None:
    loop = "while :; do :; done"
    keys = [stage.start("/bin/sh", "-c", loop) for _ in range(2 * len(os.sched_getaffinity(0)))]
    await until(lambda: len(stage.started) == len(keys))
    command = ["/bin/sh", "-c", f"echo $$ > {USER_SLICE}/cgroup.procs; {loop}"]
    programs = [subprocess.Popen(command) for _ in os.sched_getaffinity(0)]  # noqa: ASYNC220  # quick
    await until(lambda: len((USER_SLICE / "cgroup.procs").read_text().split()) == len(programs))
    before = cpu_usage_us(USER_SLICE), cpu_usage_us(SLICE)
    await asyncio.sleep(4)
    users_us, tasks_us = cpu_usage_us(USER_SLICE) - before[0], cpu_usage_us(SLICE) - before[1]
    for program in programs:
        program.kill()
        program.wait()
    for key in keys:
        stage.runner.kill(key)
        await stage.wait_finished(key)
    assert users_us > 0.85 * (users_us + tasks_us)


def cpu_usage_us(group: Path) -> int:
    """Return the total CPU time of a cgroup in microseconds."""
    return int((group / "cpu.stat").read_text().split()[1])


def main() -> None:
    """Run the tests in a delegated cgroup and exit with pytest's exit code."""
    enter_delegated_cgroup()
    arguments = [
        "--verbose",  # The host copies whole lines.
        "--no-header",  # The header needs package metadata that the guest lacks.
        "-c",
        "/dev/null",
        "--rootdir",
        "/taskd",
        "-o",
        "asyncio_mode=auto",
        "-p",
        "no:cacheprovider",
        "--noconftest",
    ]
    arguments += ["--tb=short", "--durations=5", "-o", "faulthandler_timeout=180"]
    sys.exit(pytest.main([*arguments, "--import-mode=importlib", "-W", "ignore", __file__]))
