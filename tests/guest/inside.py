"""Real cgroup v2 limits, tested as root in a VM.

Covers memory, PID and CPU limits and killing whole process trees, for tasks of root and of another user. Also checks
that tasks yield the CPU to interactive users.
"""

from __future__ import annotations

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
from tests.support.stage import USER, Stage, is_there, open_directory, until

ROOT = Path("/sys/fs/cgroup")
PEOPLE, SLICE = ROOT / "user.slice", ROOT / "taskd.slice"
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


def enter() -> None:
    """Create systemd's cgroup layout and move this process into a delegated cgroup."""
    ours = SLICE / "taskd-tasks.service"
    for group in (PEOPLE, ours):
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
async def stage(request: pytest.FixtureRequest, cgroups: None) -> AsyncIterator[Stage]:
    with open_directory() as directory:
        async with Stage(directory, user=request.param) as stage:
            yield stage
        assert not list(SLICE.glob("*/tasks/attempt-*")), "cgroups must be removed with their attempts"


async def test_memory_beyond_the_limit_ends_the_task_as_out_of_memory(stage: Stage) -> None:
    limit = 64 * MIB
    ended = await stage.run(
        "/bin/sh", "-c", f'sleep 1000 & {sys.executable} -c "{GROW.format(bytes=4 * limit)}"; echo survived',
        resources={"memory": limit * 1000},
    )  # fmt: skip
    assert ended.outcome is Outcome.OOM, ended.report
    assert "raise --memory" in ended.error.message
    assert "survived" not in ended.stdout, "the whole task must be killed, including the shell"
    assert ended.report.memory_peak_bytes <= limit * 1.2
    within = await stage.run(sys.executable, "-c", GROW.format(bytes=limit // 4), resources={"memory": limit * 1000})
    assert (within.outcome, within.stdout) == (Outcome.OK, f"{limit // 4}\n"), within.report


async def group_left_by(shim: int) -> Path:
    """Wait until the shim with this PID has left its cgroup, and return that cgroup."""
    (group,) = SLICE.glob(f"*/tasks/shim-{shim}")
    await until(lambda: (group / "memory.oom.group").read_text() == "1\n")
    return group


async def test_the_kernel_kills_a_large_task_whole_and_spares_its_shim(stage: Stage) -> None:
    """The kernel would not wait for processes that the shim kills, and could kill another task while they exit."""
    key = stage.start(shell=f"sleep 1000 & echo $PPID; {LARGE}; wait")
    group = await group_left_by(int(await stage.follow(key).line()))
    (group / "memory.max").write_text(str(48 * MIB))  # The write returns after the kill.
    assert "oom_group_kill 1" in (group / "memory.events").read_text()
    assert (await stage.end_of(key)).outcome is Outcome.OOM


async def test_a_shim_returns_to_its_group_after_a_large_task(stage: Stage) -> None:
    own_group = f"{SLICE}/taskd-tasks.service/tasks/shim-$PPID"
    waits = f"until grep -q 1 {own_group}/memory.oom.group; do sleep 0.1; done"
    holds = f"import os; kept = b'x' * {100 * MIB}; os.system('{waits}')"
    script = f'echo $PPID $(cat /proc/self/cgroup {own_group}/memory.oom.group); {sys.executable} -c "{holds}"'
    shims: list[str] = []
    while len(set(shims)) == len(shims):  # Repeat until a shim is reused.
        assert len(shims) < 10
        shim, membership, is_killed_whole = (await stage.run(shell=script)).stdout.split()
        assert (Path(membership).name, is_killed_whole) == (f"shim-{shim}", "0")
        shims.append(shim)


async def test_another_failure_is_not_reported_as_out_of_memory(stage: Stage) -> None:
    killed = await stage.run("/bin/sh", "-c", "kill -9 $$", resources={"memory": 64 * MIB * 1000})
    assert (killed.outcome, killed.report.signal) == (Outcome.SIGNAL, signal.SIGKILL)
    failed = await stage.run("/bin/sh", "-c", "exit 3", resources={"memory": 64 * MIB * 1000})
    assert failed.outcome is Outcome.EXIT_NONZERO


async def test_a_limit_of_processes_holds_a_bomb(stage: Stage) -> None:
    ended = await stage.run(sys.executable, "-c", FORK, resources={"pids": 8_000})
    assert (ended.outcome, ended.stdout) == (Outcome.OK, "7\n"), ended.report
    assert (await stage.run("/bin/true", resources={"pids": 8_000})).outcome is Outcome.OK


async def test_a_quota_of_cpus_holds_a_loop(stage: Stage) -> None:
    # Two busy loops share half a CPU; their CPU time shows how much they were throttled.
    script = "import time\nend = time.monotonic() + 3\nwhile time.monotonic() < end: pass"
    began = time.monotonic()
    ended = await stage.run(
        "/bin/sh", "-c", f"{sys.executable} -c '{script}' & {sys.executable} -c '{script}'; wait",
        resources={"cpus": 500},
    )  # fmt: skip
    took_s = time.monotonic() - began
    assert ended.outcome is Outcome.OK, ended.report
    assert 0 < ended.report.cpu_s < 0.75 * took_s


async def test_nothing_of_a_tree_gets_away(stage: Stage) -> None:
    # No marker in its environment, a separate session, and ignores SIGTERM, SIGHUP and SIGINT.
    stray = "env -i /bin/setsid /bin/sh -c \"trap '' TERM HUP INT; echo $$ > pid; while :; do sleep 1000; done\""
    key = stage.start("/bin/sh", "-c", f"{stray} & while [ ! -s pid ]; do sleep 0.01; done; cat pid; sleep 1000",
                      resources={"cpus": 1000})  # fmt: skip
    follower = stage.follow(key)
    pid = int(await follower.line())
    assert is_there(pid)
    stage.kind.kill(key)
    assert (await stage.end_of(key)).outcome is Outcome.SIGNAL
    await until(lambda: not is_there(pid))
    await follower.close()


async def test_a_time_limit_and_terminate_end_a_task_in_a_group(stage: Stage) -> None:
    script, cpus = "trap 'exit 0' TERM; echo ready; sleep 1000 & wait", {"cpus": 1000}
    timed = await stage.run(shell="trap '' TERM; sleep 1000", resources=cpus, timeout_s=2.0, grace_s=0.5)
    assert (timed.outcome, timed.report.signal) == (Outcome.TIMEOUT, signal.SIGKILL)
    key = stage.start(shell=script, resources=cpus, grace_s=0.5)
    assert await stage.follow(key).line() == "ready"
    stage.kind.terminate(key)
    assert (await stage.end_of(key)).outcome is Outcome.PREEMPTED


async def test_the_shim_is_outside_the_group_and_its_death_removes_the_group(stage: Stage) -> None:
    script = "setsid sleep 1000 & kill -9 $PPID; sleep 1000"
    outside = await stage.run(shell="cat /proc/$PPID/cgroup", resources={"pids": 8_000})
    assert "/tasks/shim-" in outside.stdout
    assert (await stage.run(shell=script, resources={"pids": 8_000})).outcome is Outcome.LOST
    assert stage.processes() == []


@contextlib.asynccontextmanager
async def stage_with_exec() -> AsyncIterator[tuple[Stage, Callable[[AttemptKey, str], Awaitable[Streams]]]]:
    """Yield a supervisor harness and a function that starts a script in one of its tasks, as `taskd exec` does."""
    streams: asyncio.Queue[Streams] = asyncio.Queue()

    async def start_in(key: AttemptKey, script: str) -> Streams:
        stage.kind.connect_stream(ConnectStream(key, "stream"))
        reader, writer = await streams.get()
        request = json.dumps({"kind": "process", "argv": ["/bin/sh", "-c", script]}).encode()
        writer.write(UPGRADE_RESPONSE + frame(FrameKind.OPEN, request))
        return reader, writer

    with open_directory() as directory:
        socket = str(directory / "files.sock")
        file_process = await asyncio.start_unix_server(lambda *ends: streams.put_nowait(ends), socket)
        async with asyncio.timeout(120), file_process, Stage(directory, files=(socket, "key")) as stage:
            yield stage, start_in


async def test_a_command_of_exec_is_in_the_group_of_its_task_and_has_its_limits(cgroups: None) -> None:
    limit = 64 * MIB
    script = f'cat /proc/self/cgroup; read go; {sys.executable} -c "{GROW.format(bytes=4 * limit)}"'
    async with stage_with_exec() as (stage, start_in):
        key = stage.start("/bin/sh", "-c", "cat /proc/self/cgroup; sleep 1000", resources={"memory": limit * 1000})
        group = await stage.follow(key).line()
        reader, writer = await start_in(key, script)
        await reader.readuntil(group.encode())
        writer.write(frame(FrameKind.DATA, b"go\n"))
        assert (await stage.end_of(key)).outcome is Outcome.OOM
        writer.close()


async def test_a_command_of_exec_joins_the_group_that_the_shim_has_left(cgroups: None) -> None:
    async with stage_with_exec() as (stage, start_in):
        key = stage.start(shell=f"echo $PPID; {LARGE}")
        group = await group_left_by(int(await stage.follow(key).line()))
        reader, writer = await start_in(key, "cat /proc/self/cgroup")
        await reader.readuntil(group.name.encode())
        writer.close()
        stage.kind.kill(key)
        await stage.end_of(key)


def frame(kind: FrameKind, content: bytes) -> bytes:
    return struct.pack("!BI", kind, len(content)) + content


async def test_a_limited_task_is_its_user_in_its_group(stage: Stage) -> None:
    script = "id -un; cat /proc/self/cgroup; grep CapEff /proc/self/status"
    ended = await stage.run("/bin/sh", "-c", script, resources={"memory": 64 * MIB * 1000})
    user, group, capabilities = ended.stdout.splitlines()
    assert "/attempt-" in group
    assert user == (stage.supervisor.user or "root")
    assert (int(capabilities.split()[1], 16) == 0) is (user != "root")


@pytest.mark.parametrize("stage", [USER], indirect=True)
async def test_people_at_the_machine_come_first(stage: Stage) -> None:
    loop = "while :; do :; done"
    keys = [stage.start("/bin/sh", "-c", loop) for _ in range(2 * len(os.sched_getaffinity(0)))]
    await until(lambda: len(stage.started) == len(keys))
    command = ["/bin/sh", "-c", f"echo $$ > {PEOPLE}/cgroup.procs; {loop}"]
    programs = [subprocess.Popen(command) for _ in os.sched_getaffinity(0)]  # noqa: ASYNC220  # quick
    await until(lambda: len((PEOPLE / "cgroup.procs").read_text().split()) == len(programs))
    before = used_us(PEOPLE), used_us(SLICE)
    await asyncio.sleep(4)
    people_us, tasks_us = used_us(PEOPLE) - before[0], used_us(SLICE) - before[1]
    for program in programs:
        program.kill()
        program.wait()
    for key in keys:
        stage.kind.kill(key)
        await stage.end_of(key)
    assert people_us > 0.85 * (people_us + tasks_us)


def used_us(group: Path) -> int:
    """Return the total CPU time of a cgroup in microseconds."""
    return int((group / "cpu.stat").read_text().split()[1])


def main() -> None:
    """Run the tests in a delegated cgroup and exit with pytest's exit code."""
    enter()
    arguments = [
        "-q",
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
    arguments += ["--tb=short", "--durations=5"]
    sys.exit(pytest.main([*arguments, "--import-mode=importlib", "-W", "ignore", __file__]))
