"""Tasks outlive their worker and the processes that start them, but not the supervisor."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from taskd.core.tasks.spec import Outcome
from taskd.supervisor.starter import STARTER_NAME
from taskd.supervisor.starters import LIFE_S
from tests.runner.asking import AskingFiles, asking_files
from tests.runner.stage import USER, Stage, descendants, is_alive, is_there, let_go, needs_root, until
from tests.runner.test_ending import DAEMON

VALUE = "hunter2-hunter2"
users = pytest.mark.parametrize("user", ["", pytest.param(USER, marks=needs_root)], ids=["self", USER])
WAITS = "mkfifo go; echo $$; read code < go; echo end; exit $code"


def _starters(stage: Stage) -> list[int]:
    return [pid for pid in descendants(stage.supervisor.pid) if _name(pid) == STARTER_NAME]


def _name(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


@users
async def test_commands_outlive_their_worker(directory: Path, user: str) -> None:
    worker = uuid.uuid4().hex
    async with Stage(directory, user=user, worker=worker) as first:
        first.keeps_tasks = True
        known = {"resources": {"gpus": 2000}, "timeout_s": 99.0, "grace_s": 3.0}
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
            assert held[key].started_s == start.started_s, "its time limit goes on"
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
        assert ended.told.started_s == started[1].started_s
        assert (await second.run("true")).outcome is Outcome.OK
        await follower.close()
    await until(lambda: not is_alive(first.supervisor.pid))


async def test_an_end_that_nobody_has_written_down_is_told_again(directory: Path) -> None:
    worker = uuid.uuid4().hex
    for _ in range(2):
        async with Stage(directory, worker=worker) as stage:
            stage.keeps_tasks = True
            stage.kind.written_down = lambda attempts: None  # type: ignore[method-assign]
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
        key = stage.start(shell=f"{DAEMON} echo $$; sleep 1000")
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


# -- Starters ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("user", "number"), [("", signal.SIGSTOP), pytest.param(USER, signal.SIGKILL, marks=needs_root)]
)
async def test_running_commands_do_not_depend_on_their_starters(
    directory: Path, user: str, number: signal.Signals
) -> None:
    async with Stage(directory, user=user) as stage:
        keys = [stage.start(shell=WAITS) for _ in range(2)]
        pids = [int(await stage.follow(key).line()) for key in keys]
        before = _starters(stage)
        for pid in before:
            os.kill(pid, number)
        assert (await stage.run(shell="exit 5")).report.exit_code == 5
        for pid, code in zip(pids, (0, 7), strict=True):
            let_go(pid, code)
        assert [(await stage.end_of(key)).report.exit_code for key in keys] == [0, 7]
        assert before
        assert not {*before} & {*_starters(stage)}


async def test_no_command_starts_twice_while_starters_are_killed(directory: Path) -> None:
    async with Stage(directory) as stage:
        for _ in range(3):
            running = [asyncio.ensure_future(stage.run(shell="echo once; exit 3")) for _ in range(3)]
            while not all(it.done() for it in running):
                for pid in _starters(stage):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                await asyncio.sleep(0.005)
            for it in running:
                end = it.result()
                assert (end.outcome, end.stdout) in ((Outcome.EXIT_NONZERO, "once\n"), (Outcome.LOST, end.stdout))
                assert end.stdout in ("", "once\n")


# Starts a process in a session of its own with this id, which must be free.
STRANGER = """
import ctypes, os, signal, sys
wanted = ctypes.c_int(int(sys.argv[1]))
arguments = (ctypes.c_uint64 * 11)(0, 0, 0, 0, signal.SIGCHLD, 0, 0, 0, ctypes.addressof(wanted), 1, 0)
if ctypes.CDLL(None).syscall(435, arguments, 88) == 0:  # clone3
    os.setsid()
    os.write(1, b"%d" % os.getpid())
    os.close(1)
    signal.pause()
"""


@needs_root
async def test_no_signal_goes_to_another_process_with_the_number_of_an_ended_one(directory: Path) -> None:
    async with Stage(directory) as stage:
        key = stage.start(shell=WAITS)
        pid = int(await stage.follow(key).line())
        await stage.start_of(key)
        os.kill(stage.supervisor.pid, signal.SIGSTOP)
        stage.kind.kill(key)
        await asyncio.sleep(0)  # Now the supervisor has the message.
        let_go(pid, 3)
        await until(lambda: not is_there(pid))  # Its starter has waited for it.
        made = subprocess.run([sys.executable, "-c", STRANGER, str(pid)], stdout=subprocess.PIPE, check=True)  # noqa: ASYNC221
        assert made.stdout == b"%d" % pid
        os.kill(stage.supervisor.pid, signal.SIGCONT)
        assert (await stage.end_of(key)).report.exit_code == 3
        assert is_alive(pid)
        os.kill(pid, signal.SIGKILL)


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
        killed = stage.start(f"{disk.path}/waits")  # A short program could end before the signal reaches it.
        stage.kind.kill(killed)
        async with asyncio.timeout(LIFE_S - 1):  # After that time starters are replaced in any case.
            for _ in range(20):
                assert (await stage.run("true")).outcome is Outcome.OK
        assert stage.ended.keys().isdisjoint(stuck)
        disk.answers.set()
        assert [(await stage.end_of(key)).stdout for key in stuck] == ["it ran\n"] * 9
        assert (await stage.end_of(killed)).outcome is Outcome.SIGNAL
