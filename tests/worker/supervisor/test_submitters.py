"""Commands that run as the users who submitted them, in their submit directories."""

from __future__ import annotations

import grp
import os
import pwd
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import NOT_MOUNTED, Outcome, SubmitDir, TaskSpec
from taskd.errors import ConfigError
from taskd.version import VERSION
from taskd.worker.runner.base import PATH_DEFAULT, WorkerContext, base_environment
from taskd.worker.runner.commands import CommandRunner
from taskd.worker.runner.python import PythonRunner
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.disk_space import DiskSpaceMonitor
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.main import SUBMITTER, SupervisorSettings
from taskd.worker.supervisor.messages import Configure, Connect, ProcessExited, StartProcess
from taskd.worker.supervisor.supervised import SupervisedProcess
from tests.support.function_tasks import work
from tests.support.stage import USER, WAIT_S, Stage, needs_root, new_key, open_directory

FIXED_USER = "daemon"  # for processes without a submitter, such as handlers
GROUP = grp.getgrgid(pwd.getpwnam(USER).pw_gid).gr_name


class LabStage(Stage):
    """A command harness for a worker whose task user is `@submitter`."""

    def __init__(self, directory: Path, submitters: str = GROUP, processes_max: int = 16_384) -> None:
        super().__init__(directory)
        self.place = WorkerContext(directory, "/run/taskd/taskd.sock", self.place.worker, runs_as_submitter=True)
        connect = Connect(VERSION, self.place.worker, base_environment(), SUBMITTER)
        settings = SupervisorSettings(str(directory), FIXED_USER, submitters=submitters)
        self.supervisor = SupervisorClient(directory, connect, Configure(processes_max=processes_max), settings)
        self.kind = CommandRunner(self.place, self.on_progress, self.output, self.supervisor, ("", ""))


@pytest.fixture
async def lab() -> AsyncIterator[LabStage]:
    with open_directory() as directory:
        async with LabStage(directory) as stage:
            yield stage


def place(path: Path) -> dict[str, Any]:
    return {"submit_dir": SubmitDir(str(path), path.stat().st_ino, path.stat().st_uid)}


@needs_root
async def test_a_command_runs_as_its_submitter_in_the_submit_directory(lab: LabStage) -> None:
    home = lab.place.directory / "home"
    home.mkdir(0o700)
    os.chown(home, pwd.getpwnam(USER).pw_uid, -1)
    script = "pwd; id -un; echo $HOME; touch mine; test $PWD != $TASKD_TASK_DIR && touch $TASKD_TASK_DIR/x && echo both"
    end = await lab.run(shell=script, owner=USER, **place(home))
    assert end.stdout.split() == [str(home), USER, pwd.getpwnam(USER).pw_dir, "both"]
    assert (home / "mine").owner() == USER
    assert not end.report.missed_submit_dir
    (home / "mine").unlink()


@needs_root
async def test_a_function_runs_as_its_submitter(lab: LabStage) -> None:
    kind = PythonRunner(lab.place, lab.on_progress, lab.supervisor, ("", ""), 2, PATH_DEFAULT)
    params = {"work": work("print(__import__('os').getuid())")}
    for owner, told in ((USER, str(pwd.getpwnam(USER).pw_uid)), ("root", "NoSuchUser")):
        begin = LaunchRequest(new_key(), TaskSpec("python", owner=owner, params=msgspec.json.encode(params)))
        kind.start([begin])
        end = await lab.end_of(begin.key)
        assert (end.stdout.strip() or end.error.type) == told
    await kind.close()


@needs_root
async def test_another_directory_of_the_same_name_is_not_taken_for_it(lab: LabStage) -> None:
    closed = lab.place.directory / "closed"
    closed.mkdir(0o700)
    own = place(lab.place.directory)["submit_dir"]
    others = (
        own._replace(inode=own.inode + 1),
        own._replace(path="/nowhere"),
        own._replace(path="\0"),
    )
    for there in (*others, place(closed)["submit_dir"]):
        end = await lab.run(shell="test $PWD = $TASKD_TASK_DIR", owner=USER, submit_dir=there)
        assert (end.outcome, end.report.missed_submit_dir) == (Outcome.OK, True), there
        assert "ran in a scratch directory" in end.report.warnings[0]
        end = await lab.run("echo", "it ran", owner=USER, submit_dir=there._replace(is_required=True))
        assert (end.outcome, end.error.type, end.stdout) == (Outcome.SPAWN_FAILED, NOT_MOUNTED, ""), there
        assert there.path in end.error.message


@needs_root
async def test_another_user_cannot_choose_the_directory_by_its_inode_number(lab: LabStage) -> None:
    planted = lab.place.directory / "planted"
    planted.mkdir()
    os.chown(planted, pwd.getpwnam(FIXED_USER).pw_uid, -1)
    submitted_in = SubmitDir(str(planted), planted.stat().st_ino, pwd.getpwnam(USER).pw_uid)
    end = await lab.run(shell="test $PWD = $TASKD_TASK_DIR", owner=USER, submit_dir=submitted_in)
    assert (end.outcome, end.report.missed_submit_dir) == (Outcome.OK, True)
    end = await lab.run("pwd", owner=USER, **place(planted))
    assert end.stdout == f"{planted}\n", "a colleague's directory works, if the task was submitted there"


@needs_root
async def test_a_state_directory_that_tasks_cannot_enter_is_the_fault_of_the_machine(lab: LabStage) -> None:
    lab.place.directory.chmod(0o700)
    end = await lab.run("true", owner=USER)
    assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)


@needs_root
@pytest.mark.parametrize("owner", ["root", "daemon", "no-such-user", "../root", "0", "65534"])
async def test_an_owner_without_a_usable_account_is_refused(lab: LabStage, owner: str) -> None:
    end = await lab.run("id", owner=owner)
    assert (end.outcome, end.error.type, end.stdout) == (Outcome.SPAWN_FAILED, "NoSuchUser", "")


@needs_root
async def test_the_supervisor_caps_the_process_limit_of_the_worker() -> None:
    for wanted, expected in ((200, "200"), (100_000, "16384")):
        with open_directory() as directory:
            async with LabStage(directory, processes_max=wanted) as stage:
                end = await stage.run(shell="grep 'Max processes' /proc/self/limits", owner=USER)
                assert end.stdout.split()[2:4] == [expected, expected]


@needs_root
async def test_a_supervisor_without_the_option_runs_nothing_as_submitters() -> None:
    with open_directory() as directory:
        stage = LabStage(directory, submitters="")
        with pytest.raises(ConfigError, match="TASKD_SUBMITTERS=GROUP"):
            await stage.supervisor.open()
        assert stage.supervisor._process is not None
        stage.supervisor._process.terminate()
        stage.supervisor._process.wait(WAIT_S)


def test_an_attempt_that_is_ended_while_its_user_is_looked_up_does_not_start() -> None:
    """Uses mocks, because with a real supervisor the lookup can finish before the next message arrives."""
    unused = Mock()
    ends: list[ProcessExited] = []
    start = StartProcess("attempt", b"", is_command=True, user=USER)
    room = DiskSpaceMonitor(unused, "/", "/", unused)
    process = SupervisedProcess(start, [], unused, unused, room, unused, lambda _, end: ends.append(end))
    process.terminate()
    process.launch(unused, None, unused)
    assert [(end.outcome, end.started_utc) for end in ends] == [(Outcome.PREEMPTED, 0)]
    assert unused.mock_calls == []


async def test_a_worker_of_one_user_starts_only_that_users_commands_there(tmp_path: Path) -> None:
    me = pwd.getpwuid(os.getuid()).pw_name
    (tmp_path / "worker").mkdir()
    async with Stage(tmp_path / "worker") as stage:
        mine = await stage.run("pwd", owner=me, **place(tmp_path))
        other = await stage.run("pwd", owner="alice", **place(tmp_path))
        wrote = await stage.run("touch", "answer.txt", owner="alice", **place(tmp_path))
    assert (mine.stdout.strip(), mine.report.missed_submit_dir) == (str(tmp_path), False)
    assert (other.stdout.strip() != str(tmp_path), other.report.missed_submit_dir) == (True, True)
    assert (mine.report.warnings, other.report.warnings) == ((), ())
    assert (wrote.report.leftover.count, wrote.report.leftover.is_significant) == (1, True)
