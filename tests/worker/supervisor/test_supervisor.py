"""Tasks outlive their worker, but not their shim or supervisor. If either dies, the attempt still finishes."""

from __future__ import annotations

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
from tests.support.asking import AskingFiles, asking_files
from tests.support.stage import USER, Stage, is_alive, is_there, let_go, needs_root, parent_of, until
from tests.worker.programs import DAEMON, HIDDEN

VALUE = "hunter2-hunter2"
users = pytest.mark.parametrize("user", ["", pytest.param(USER, marks=needs_root)], ids=["self", USER])
WAITS = "mkfifo go; echo $$; read code < go; echo end; exit $code"


@users
async def test_commands_outlive_their_worker(directory: Path, user: str) -> None:
    worker = uuid.uuid4().hex
    async with Stage(directory, user=user, worker=worker) as first:
        first.keeps_tasks = True
        known = {"resources": {"gpus": 2000}, "grace_s": 3.0}
        private = {"env": {"TASKD_RESOURCE_GPUS": "0,2", "TOKEN": VALUE}, "secrets": {"KEY": VALUE}}
        keys = [first.start(shell=WAITS, **known, **private) for _ in range(2)]
        pids = [int(await first.follow(key).line()) for key in keys]
        started = [await first.start_of(key) for key in keys]
    let_go(pids[0], 5)
    await until(lambda: not is_alive(pids[0]))
    async with Stage(directory, user=user, worker=worker) as second:
        assert second.supervisor.pid == first.supervisor.pid
        assert not any(VALUE.encode() in it.note for it in second.supervisor.held.values())
        held = {it.key: it for it in second.held}
        for key, start in zip(keys, started, strict=True):
            spec = held[key].spec
            assert held[key].started_utc == start.started_utc
            assert {name: getattr(spec, name) for name in known} == known
            assert spec.env == {"TASKD_RESOURCE_GPUS": "0,2"}
        ended = await second.end_of(keys[0])
        assert (ended.report.exit_code, ended.stdout) == (5, f"{pids[0]}\nend\n")
        follower = second.follow(keys[1])
        assert await follower.line() == str(pids[1])
        assert keys[1] not in second.ended
        let_go(pids[1], 7)
        assert await follower.line() == "end"
        ended = await second.end_of(keys[1])
        assert (ended.outcome, ended.report.exit_code, ended.stdout) == (Outcome.EXIT_NONZERO, 7, f"{pids[1]}\nend\n")
        assert ended.told.started_utc == started[1].started_utc
        assert (await second.run("true")).outcome is Outcome.OK
        await follower.close()
    await until(lambda: not is_alive(first.supervisor.pid))


async def test_a_worker_resumes_commands_whose_notes_are_larger_than_a_frame(directory: Path) -> None:
    worker = uuid.uuid4().hex
    resources = {"x" * (FRAME_BYTES_MAX // 4): 1000}
    async with Stage(directory, worker=worker) as first:
        first.keeps_tasks = True
        keys = [first.start(shell=WAITS, resources=resources) for _ in range(5)]
        for key in keys:
            await first.start_of(key)
    async with Stage(directory, worker=worker) as second:
        assert {it.key for it in second.held} == set(keys)


async def test_an_unjournaled_outcome_is_reported_again(directory: Path) -> None:
    worker = uuid.uuid4().hex
    for _ in range(2):
        async with Stage(directory, worker=worker) as stage:
            stage.keeps_tasks = True
            stage.kind.on_journaled = lambda attempts: None  # type: ignore[method-assign]
            key = stage.held[0].key if stage.held else stage.start(shell="echo once; exit 3")
            assert (await stage.end_of(key)).report.exit_code == 3
    async with Stage(directory, worker=worker) as stage:
        assert (await stage.end_of(key)).report.exit_code == 3
    async with Stage(directory, worker=worker) as stage:
        assert stage.held == []


async def test_attempts_of_another_worker_are_ended_and_not_adopted(directory: Path) -> None:
    async with Stage(directory) as first:
        first.keeps_tasks = True
        pid = int(await first.follow(first.start(shell=f"{DAEMON} sleep 1000")).line())
    async with Stage(directory) as second:
        assert (second.held, is_alive(pid)) == ([], False)
        assert (await second.run("true")).outcome is Outcome.OK


async def test_when_the_supervisor_is_killed_its_tasks_are_lost_and_ended(directory: Path) -> None:
    async with Stage(directory) as stage:
        key = stage.start(shell=f"{HIDDEN} echo $$; exec env -i sleep 1000")
        follower = stage.follow(key)
        pids = [int(await follower.line()) for _ in range(2)]
        supervisor = stage.supervisor._process
        assert supervisor is not None
        supervisor.kill()
        end = await stage.end_of(key)
        assert (end.outcome, end.error.type, end.stdout.split()) == (Outcome.LOST, "SupervisorLost", [*map(str, pids)])
        await until(lambda: not any(map(is_alive, pids)))
        supervisor.wait()
        assert (await stage.run("true")).outcome is Outcome.OK
        await follower.close()


async def test_a_kill_that_was_on_its_way_when_the_connection_broke_is_sent_again(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Stage(directory) as stage:
        key = stage.start(shell="echo started; sleep 1000")
        follower = stage.follow(key)
        await follower.line()
        client = stage.supervisor
        with monkeypatch.context() as patch:
            patch.setattr(client, "_send", lambda *_: None)
            client.kill(next(iter(client._listeners)))
        client._disconnect()
        client._on_connection_lost("broken")
        assert (await stage.end_of(key)).report.signal == signal.SIGKILL
        await follower.close()


async def test_an_attempt_that_was_reported_as_lost_is_killed_when_it_is_found_again(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Stage(directory) as stage:
        key = stage.start(shell="echo $$; exec sleep 1000")
        follower = stage.follow(key)
        pid = int(await follower.line())
        client = stage.supervisor
        with monkeypatch.context() as patch:
            patch.setattr(client, "_open_socket", AsyncMock(side_effect=OSError("too many open files")))
            client._disconnect()
            client._on_connection_lost("broken")
            assert (await stage.end_of(key)).outcome is Outcome.LOST
        await until(lambda: not is_alive(pid) and not client._abandoned)
        await follower.close()


async def test_when_the_supervisor_and_the_shim_are_killed_the_next_supervisor_ends_the_task(directory: Path) -> None:
    async with Stage(directory) as stage:
        key = stage.start(shell="echo $$; exec sleep 1000")
        pid = int(await stage.follow(key).line())
        supervisor = stage.supervisor._process
        assert supervisor is not None
        supervisor.send_signal(signal.SIGSTOP)
        os.kill(parent_of(pid), signal.SIGKILL)
        supervisor.kill()
        assert (await stage.end_of(key)).outcome is Outcome.LOST
        assert not is_alive(pid)
        supervisor.wait()


async def test_the_time_limit_holds_without_a_worker_and_a_supervisor(directory: Path) -> None:
    worker = uuid.uuid4().hex
    async with Stage(directory, worker=worker) as first:
        first.keeps_tasks = True
        key = first.start(shell="trap '' TERM; echo $$; exec sleep 1000", timeout_s=1.0, grace_s=0.1)
        pid = int(await first.follow(key).line())
    os.kill(first.supervisor.pid, signal.SIGSTOP)
    await until(lambda: not is_there(pid))
    os.kill(first.supervisor.pid, signal.SIGCONT)
    async with Stage(directory, worker=worker) as second:
        assert (await second.end_of(key)).outcome is Outcome.TIMEOUT


# -- Shims -------------------------------------------------------------------------------------------------------------


@users
async def test_an_attempt_whose_shim_is_killed_or_stopped_ends_with_all_its_processes(
    directory: Path, user: str
) -> None:
    async with Stage(directory, user=user) as stage:
        other = stage.start(shell=WAITS)
        other_pid = await stage.follow(other).line()
        for number in (signal.SIGKILL, signal.SIGSTOP):
            key = stage.start(shell=f"{HIDDEN} touch left; echo $$ $PWD $TMPDIR; exec env -i sleep 1000")
            follower = stage.follow(key)
            hidden, (pid, private, temporary) = await follower.line(), (await follower.line()).split()
            os.kill(parent_of(int(pid)), number)
            end = await stage.end_of(key)
            assert (end.outcome, end.error.type) == (Outcome.LOST, "ShimLost")
            assert f"signal {number.value} " in end.error.message
            assert not is_there(int(hidden))
            assert not is_there(int(pid))
            await until(lambda temporary=temporary: not os.path.exists(os.path.dirname(temporary)))
            assert "left" in os.listdir(private)
            await follower.close()
        let_go(other_pid, 7)
        assert (await stage.end_of(other)).report.exit_code == 7


async def test_a_shim_ignores_ordinary_signals(directory: Path) -> None:
    async with Stage(directory) as stage:
        end = await stage.run(
            shell="for name in TERM INT HUP QUIT USR1 USR2 ALRM TSTP 35; do kill -$name $PPID; done; exit 3"
        )
        assert (end.outcome, end.report.exit_code) == (Outcome.EXIT_NONZERO, 3)


async def test_no_command_starts_twice_while_shims_are_killed(directory: Path) -> None:
    async with Stage(directory) as stage:
        for _ in range(10):
            keys = [stage.start(shell=f"echo $TASKD_FENCE >> {directory}/starts; exit 3") for _ in range(4)]
            while not stage.ended.keys() >= {*keys}:
                for pid in stage.shims():
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                await asyncio.sleep(0.005)
            assert {stage.ended[key].outcome for key in keys} <= {Outcome.EXIT_NONZERO, Outcome.LOST}
        await stage.run("touch", f"{directory}/starts")
        starts = (directory / "starts").read_text().split()
        assert len(starts) == len(set(starts))


async def test_a_shim_and_its_directory_serve_one_owner_and_origin_and_go_when_idle(directory: Path) -> None:
    async with Stage(directory) as stage:
        opened = len(os.listdir(f"/proc/{stage.supervisor.pid}/fd"))
        used: dict[tuple[str, str], list[str]] = defaultdict(list)
        for owner, origin in [("alice", "scheduler"), ("bob", "scheduler"), ("alice", "worker")] * 10:
            end = await stage.run(shell="echo $PPID $PWD", owner=owner, origin=origin)
            used[owner, origin] += end.stdout.split()
        everything = [word for words in used.values() for word in set(words)]
        assert len(everything) == len(set(everything))
        assert len(everything) < 2 * 30, "shims must be reused"
        await until(lambda: not os.listdir(directory / "tasks") and not stage.shims())
        # Either count may include a file that the supervisor has open only briefly.
        await until(lambda: len(os.listdir(f"/proc/{stage.supervisor.pid}/fd")) <= opened)
        assert os.listdir(directory / "running") == []


@needs_root
async def test_a_task_gets_nothing_through_the_descriptors_of_its_shim(directory: Path) -> None:
    async with Stage(directory, user=USER) as stage:
        ends = [await stage.run("pwd", cwd=f"/proc/self/fd/{number}") for number in range(25)]
        assert {end.outcome for end in ends} == {Outcome.SPAWN_FAILED}
        end = await stage.run(shell="readlink /proc/self/fd/2; ls /proc/$PPID/fd/ || cat /proc/$PPID/environ")
        assert (end.outcome, end.stdout.partition(":")[0]) == (Outcome.EXIT_NONZERO, "pipe")


async def test_an_exception_in_a_shim_ends_its_attempt(directory: Path) -> None:
    async with Stage(directory) as stage:
        end = await stage.run("true", cwd="a\0b")  # The API would reject this cwd.
        assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, "ShimFailed")
        assert "embedded null" in end.error.traceback
        assert (await stage.run("true")).outcome is Outcome.OK


@pytest.fixture
def disk(directory: Path) -> Iterator[AskingFiles]:
    programs = {"program": b"#!/bin/sh\necho it ran\n", "waits": b"#!/bin/sh\nexec sleep 600\n"}
    with asking_files(directory / "disk", **programs, place=None) as files:
        yield files


@needs_root
async def test_a_disk_that_does_not_answer_holds_up_no_other_command(directory: Path, disk: AskingFiles) -> None:
    disk.answers.clear()
    async with Stage(directory, user=USER) as stage:
        path = {"PATH": f"{disk.path}:/usr/bin:/bin"}
        stuck = [stage.start(f"{disk.path}/program") for _ in range(3)]
        stuck += [stage.start("program", env=path) for _ in range(3)]
        stuck += [stage.start(shell="echo it ran", cwd=f"{disk.path}/place") for _ in range(3)]
        killed = stage.start(f"{disk.path}/waits")  # A short program could exit before the signal reaches it.
        for _ in range(20):
            assert (await stage.run("true")).outcome is Outcome.OK
        stage.kind.kill(killed)
        assert stage.ended.keys().isdisjoint(stuck)
        disk.answers.set()
        assert [(await stage.end_of(key)).stdout for key in stuck] == ["it ran\n"] * 9
        assert (await stage.end_of(killed)).outcome is Outcome.SIGNAL


@needs_root
async def test_an_attempt_that_hangs_on_a_disk_ends_when_it_is_killed_or_out_of_time(
    directory: Path, disk: AskingFiles
) -> None:
    disk.answers.clear()
    async with Stage(directory, user=USER) as stage:
        # The file system accepts one request. Processes blocked on later requests remain killable.
        first = stage.start("true", cwd=f"{disk.path}/place")
        await until(lambda: disk.askers)
        late = stage.start("true", cwd=str(disk.path), timeout_s=0.1, grace_s=0.1)
        killed = stage.start("true", cwd=str(disk.path))
        await stage.start_of(killed)
        await stage.run("true")
        stage.kind.kill(killed)
        assert [(await stage.end_of(key)).outcome for key in (late, killed)] == [Outcome.TIMEOUT, Outcome.SIGNAL]
        assert stage.ended[late].error.type == "Overdue"
        disk.answers.set()
        assert (await stage.end_of(first)).outcome is Outcome.OK


async def test_the_next_worker_keeps_short_output_that_the_record_may_forget(directory: Path) -> None:
    worker = uuid.uuid4().hex
    async with Stage(directory, worker=worker) as first:
        first.keeps_tasks = True
        key = first.start(shell=WAITS, retries=REPORTS_KEPT)
        pid = int(await first.follow(key).line())
    async with Stage(directory, worker=worker) as second:
        let_go(pid, 1)
        await second.end_of(key)
        assert await second.follow(key).rest() == f"{pid}\nend\n".encode()
