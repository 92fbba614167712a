"""Tasks outlive their worker, but not their shim or supervisor. If either dies, the attempt still finishes."""

import asyncio
import os
import signal
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from taskd.core.tasks.spec import REPORTS_KEPT, Outcome
from taskd.util.ipc.frames import FRAME_BYTES_MAX
from tests.support.recording_fs import RecordingFileSystem, recording_fs
from tests.support.runner_harness import (
    USER,
    CommandHarness,
    is_alive,
    needs_root,
    parent_of,
    process_exists,
    unblock,
    until,
)
from tests.worker.programs import DAEMON, HIDDEN

VALUE = "hunter2-hunter2"
users = pytest.mark.parametrize("user", ["", pytest.param(USER, marks=needs_root)], ids=["self", USER])
WAIT_SCRIPT = "mkfifo go; echo $$; read code < go; echo end; exit $code"


@users
async def test_running_commands_survive_worker_daemon_restart(directory: Path, user: str) -> None:
    worker = uuid.uuid4().hex
    async with CommandHarness(directory, user=user, worker=worker) as first:
        first.keeps_tasks = True
        preserved = {"resources": {"gpus": 2000}, "grace_s": 3.0}
        private = {"env": {"TASKD_RESOURCE_GPUS": "0,2", "TOKEN": VALUE}, "secrets": {"KEY": VALUE}}
        keys = [first.start(shell=WAIT_SCRIPT, **preserved, **private) for _ in range(2)]
        pids = [int(await first.follow(key).line()) for key in keys]
        started = [await first.wait_started(key) for key in keys]
    unblock(pids[0], 5)
    await until(lambda: not is_alive(pids[0]))
    async with CommandHarness(directory, user=user, worker=worker) as second:
        assert second.supervisor.pid == first.supervisor.pid
        assert not any(VALUE.encode() in it.note for it in second.supervisor.held.values())
        held = {it.key: it for it in second.held}
        for key, start in zip(keys, started, strict=True):
            spec = held[key].spec
            assert held[key].started_utc == start.started_utc
            assert {name: getattr(spec, name) for name in preserved} == preserved
            assert spec.env == {"TASKD_RESOURCE_GPUS": "0,2"}
        finished = await second.wait_finished(keys[0])
        assert (finished.report.exit_code, finished.stdout) == (5, f"{pids[0]}\nend\n")
        follower = second.follow(keys[1])
        assert await follower.line() == str(pids[1])
        assert keys[1] not in second.finished
        unblock(pids[1], 7)
        assert await follower.line() == "end"
        finished = await second.wait_finished(keys[1])
        assert (finished.outcome, finished.report.exit_code, finished.stdout) == (
            Outcome.EXIT_NONZERO,
            7,
            f"{pids[1]}\nend\n",
        )
        assert finished.event.started_utc == started[1].started_utc
        assert (await second.run("true")).outcome is Outcome.OK
        await follower.close()
    await until(lambda: not is_alive(first.supervisor.pid))


async def test_restarted_worker_adopts_commands_whose_recovery_data_exceeds_one_ipc_frame(directory: Path) -> None:
    worker = uuid.uuid4().hex
    resources = {"x" * (FRAME_BYTES_MAX // 4): 1000}
    async with CommandHarness(directory, worker=worker) as first:
        first.keeps_tasks = True
        keys = [first.start(shell=WAIT_SCRIPT, resources=resources) for _ in range(5)]
        for key in keys:
            await first.wait_started(key)
    async with CommandHarness(directory, worker=worker) as second:
        assert {it.key for it in second.held} == set(keys)


async def test_result_not_yet_journaled_is_reported_again_after_worker_restart(directory: Path) -> None:
    worker = uuid.uuid4().hex
    for _ in range(2):
        async with CommandHarness(directory, worker=worker) as harness:
            harness.keeps_tasks = True
            harness.runner.on_journaled = lambda attempts: None  # type: ignore[method-assign]
            key = harness.held[0].key if harness.held else harness.start(shell="echo once; exit 3")
            assert (await harness.wait_finished(key)).report.exit_code == 3
    async with CommandHarness(directory, worker=worker) as harness:
        assert (await harness.wait_finished(key)).report.exit_code == 3
    async with CommandHarness(directory, worker=worker) as harness:
        assert harness.held == []


async def test_attempts_of_another_worker_are_killed_not_adopted(directory: Path) -> None:
    async with CommandHarness(directory) as first:
        first.keeps_tasks = True
        pid = int(await first.follow(first.start(shell=f"{DAEMON} sleep 1000")).line())
    async with CommandHarness(directory) as second:
        assert (second.held, is_alive(pid)) == ([], False)
        assert (await second.run("true")).outcome is Outcome.OK


async def test_supervisor_death_kills_tasks_and_marks_them_lost(directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        key = harness.start(shell=f"{HIDDEN} echo $$; exec env -i sleep 1000")
        follower = harness.follow(key)
        pids = [int(await follower.line()) for _ in range(2)]
        supervisor = harness.supervisor._process
        assert supervisor is not None
        supervisor.kill()
        finished = await harness.wait_finished(key)
        assert (finished.outcome, finished.error.type, finished.stdout.split()) == (
            Outcome.LOST,
            "SupervisorLost",
            [*map(str, pids)],
        )
        await until(lambda: not any(map(is_alive, pids)))
        supervisor.wait()
        assert (await harness.run("true")).outcome is Outcome.OK
        await follower.close()


async def test_kill_request_lost_in_transit_is_resent_after_reconnecting_to_supervisor(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with CommandHarness(directory) as harness:
        key = harness.start(shell="echo started; sleep 1000")
        follower = harness.follow(key)
        await follower.line()
        client = harness.supervisor
        with monkeypatch.context() as patch:
            patch.setattr(client, "_send", lambda *_: None)
            client.kill(next(iter(client._listeners)))
        client._disconnect()
        client._on_connection_lost("broken")
        assert (await harness.wait_finished(key)).report.signal == signal.SIGKILL
        await follower.close()


async def test_attempt_reported_lost_is_killed_after_reconnect(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with CommandHarness(directory) as harness:
        key = harness.start(shell="echo $$; exec sleep 1000")
        follower = harness.follow(key)
        pid = int(await follower.line())
        client = harness.supervisor
        with monkeypatch.context() as patch:
            patch.setattr(client, "_open_socket", AsyncMock(side_effect=OSError("too many open files")))
            client._disconnect()
            client._on_connection_lost("broken")
            assert (await harness.wait_finished(key)).outcome is Outcome.LOST
        await until(lambda: not is_alive(pid) and not client._abandoned)
        await follower.close()


async def test_next_supervisor_kills_task_orphaned_by_supervisor_and_shim(directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        key = harness.start(shell="echo $$; exec sleep 1000")
        pid = int(await harness.follow(key).line())
        supervisor = harness.supervisor._process
        assert supervisor is not None
        supervisor.send_signal(signal.SIGSTOP)
        os.kill(parent_of(pid), signal.SIGKILL)
        supervisor.kill()
        assert (await harness.wait_finished(key)).outcome is Outcome.LOST
        assert not is_alive(pid)
        supervisor.wait()


async def test_task_timeout_is_enforced_while_worker_is_down_and_supervisor_is_frozen(directory: Path) -> None:
    worker = uuid.uuid4().hex
    async with CommandHarness(directory, worker=worker) as first:
        first.keeps_tasks = True
        key = first.start(shell="trap '' TERM; echo $$; exec sleep 1000", timeout_s=1.0, grace_s=0.1)
        pid = int(await first.follow(key).line())
    os.kill(first.supervisor.pid, signal.SIGSTOP)
    await until(lambda: not process_exists(pid))
    os.kill(first.supervisor.pid, signal.SIGCONT)
    async with CommandHarness(directory, worker=worker) as second:
        assert (await second.wait_finished(key)).outcome is Outcome.TIMEOUT


# -- Shims -------------------------------------------------------------------------------------------------------------


@users
async def test_killing_or_freezing_task_shim_marks_attempt_lost_and_kills_its_processes(
    directory: Path, user: str
) -> None:
    async with CommandHarness(directory, user=user) as harness:
        other = harness.start(shell=WAIT_SCRIPT)
        other_pid = await harness.follow(other).line()
        for number in (signal.SIGKILL, signal.SIGSTOP):
            key = harness.start(shell=f"{HIDDEN} touch left; echo $$ $PWD $TMPDIR; exec env -i sleep 1000")
            follower = harness.follow(key)
            hidden, (pid, scratch, temporary) = await follower.line(), (await follower.line()).split()
            os.kill(parent_of(int(pid)), number)
            finished = await harness.wait_finished(key)
            assert (finished.outcome, finished.error.type) == (Outcome.LOST, "ShimLost")
            assert f"signal {number.value} " in finished.error.message
            assert not process_exists(int(hidden))
            assert not process_exists(int(pid))
            await until(lambda temporary=temporary: not os.path.exists(os.path.dirname(temporary)))
            assert "left" in os.listdir(scratch)
            await follower.close()
        unblock(other_pid, 7)
        assert (await harness.wait_finished(other)).report.exit_code == 7


async def test_task_cannot_stop_its_parent_shim_with_catchable_signals(directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        finished = await harness.run(
            shell="for name in TERM INT HUP QUIT USR1 USR2 ALRM TSTP 35; do kill -$name $PPID; done; exit 3"
        )
        assert (finished.outcome, finished.report.exit_code) == (Outcome.EXIT_NONZERO, 3)


async def test_no_command_starts_twice_while_shims_are_killed(directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        for _ in range(10):
            keys = [harness.start(shell=f"echo $TASKD_FENCE >> {directory}/starts; exit 3") for _ in range(4)]
            while not harness.finished.keys() >= {*keys}:
                for pid in harness.shims():
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                await asyncio.sleep(0.005)
            assert {harness.finished[key].outcome for key in keys} <= {Outcome.EXIT_NONZERO, Outcome.LOST}
        await harness.run("touch", f"{directory}/starts")
        starts = (directory / "starts").read_text().split()
        assert len(starts) == len(set(starts))


async def test_shim_processes_are_reused_only_for_same_submitter_and_exit_when_idle(directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        open_fds = len(os.listdir(f"/proc/{harness.supervisor.pid}/fd"))
        used: dict[tuple[str, str], list[str]] = defaultdict(list)
        for owner, origin in [("alice", "scheduler"), ("bob", "scheduler"), ("alice", "worker")] * 10:
            finished = await harness.run(shell="echo $PPID $PWD", owner=owner, origin=origin)
            used[owner, origin] += finished.stdout.split()
        everything = [value for values in used.values() for value in set(values)]
        assert len(everything) == len(set(everything))
        assert len(everything) < 2 * 30, "shims must be reused"
        await until(lambda: not os.listdir(directory / "tasks") and not harness.shims())
        # Either count may include a file that the supervisor has open only briefly.
        await until(lambda: len(os.listdir(f"/proc/{harness.supervisor.pid}/fd")) <= open_fds)
        assert os.listdir(directory / "running") == []


@needs_root
async def test_task_cannot_access_file_descriptors_of_its_shim(directory: Path) -> None:
    async with CommandHarness(directory, user=USER) as harness:
        finished_attempts = [await harness.run("pwd", cwd=f"/proc/self/fd/{number}") for number in range(25)]
        assert {finished.outcome for finished in finished_attempts} == {Outcome.SPAWN_FAILED}
        finished = await harness.run(shell="readlink /proc/self/fd/2; ls /proc/$PPID/fd/ || cat /proc/$PPID/environ")
        assert (finished.outcome, finished.stdout.partition(":")[0]) == (Outcome.EXIT_NONZERO, "pipe")


async def test_exception_in_shim_fails_its_attempt(directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        finished = await harness.run("true", cwd="a\0b")  # The API would reject this cwd.
        assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, "ShimFailed")
        assert "embedded null" in finished.error.traceback
        assert (await harness.run("true")).outcome is Outcome.OK


@pytest.fixture
def disk(directory: Path) -> Iterator[RecordingFileSystem]:
    programs = {"program": b"#!/bin/sh\necho it ran\n", "waits": b"#!/bin/sh\nexec sleep 600\n"}
    with recording_fs(directory / "disk", **programs, place=None) as files:
        yield files


@needs_root
async def test_hung_disk_does_not_block_other_commands(directory: Path, disk: RecordingFileSystem) -> None:
    disk.is_responding.clear()
    async with CommandHarness(directory, user=USER) as harness:
        path = {"PATH": f"{disk.path}:/usr/bin:/bin"}
        stuck = [harness.start(f"{disk.path}/program") for _ in range(3)]
        stuck += [harness.start("program", env=path) for _ in range(3)]
        stuck += [harness.start(shell="echo it ran", cwd=f"{disk.path}/place") for _ in range(3)]
        killed = harness.start(f"{disk.path}/waits")  # A short program could exit before the signal reaches it.
        for _ in range(20):
            assert (await harness.run("true")).outcome is Outcome.OK
        harness.runner.kill(killed)
        assert harness.finished.keys().isdisjoint(stuck)
        disk.is_responding.set()
        assert [(await harness.wait_finished(key)).stdout for key in stuck] == ["it ran\n"] * 9
        assert (await harness.wait_finished(killed)).outcome is Outcome.SIGNAL


@needs_root
async def test_attempt_stuck_on_hung_disk_can_be_killed_or_time_out(directory: Path, disk: RecordingFileSystem) -> None:
    disk.is_responding.clear()
    async with CommandHarness(directory, user=USER) as harness:
        # The file system accepts one request. Processes blocked on later requests remain killable.
        first = harness.start("true", cwd=f"{disk.path}/place")
        await until(lambda: disk.requests)
        late = harness.start("true", cwd=str(disk.path), timeout_s=0.1, grace_s=0.1)
        killed = harness.start("true", cwd=str(disk.path))
        await harness.wait_started(killed)
        await harness.run("true")
        harness.runner.kill(killed)
        assert [(await harness.wait_finished(key)).outcome for key in (late, killed)] == [
            Outcome.TIMEOUT,
            Outcome.SIGNAL,
        ]
        assert harness.finished[late].error.type == "Overdue"
        disk.is_responding.set()
        assert (await harness.wait_finished(first)).outcome is Outcome.OK


async def test_restarted_worker_keeps_short_output_on_disk_for_task_with_many_retries(directory: Path) -> None:
    worker = uuid.uuid4().hex
    async with CommandHarness(directory, worker=worker) as first:
        first.keeps_tasks = True
        key = first.start(shell=WAIT_SCRIPT, retries=REPORTS_KEPT)
        pid = int(await first.follow(key).line())
    async with CommandHarness(directory, worker=worker) as second:
        unblock(pid, 1)
        await second.wait_finished(key)
        assert await second.follow(key).rest() == f"{pid}\nend\n".encode()
