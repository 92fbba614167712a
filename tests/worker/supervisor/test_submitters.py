"""Commands that run as the users who submitted them, in their submit directories."""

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
from tests.support.function_tasks import work_param
from tests.support.runner_harness import USER, WAIT_S, CommandHarness, needs_root, new_key, traversable_directory

FIXED_USER = "daemon"  # for processes without a submitter, such as handlers
GROUP = grp.getgrgid(pwd.getpwnam(USER).pw_gid).gr_name


class SubmitterHarness(CommandHarness):
    """A command harness for a worker whose task user is `@submitter`."""

    def __init__(self, directory: Path, submitters: str = GROUP, processes_max: int = 16_384) -> None:
        super().__init__(directory)
        self.context = WorkerContext(directory, "/run/taskd/taskd.sock", self.context.worker, runs_as_submitter=True)
        connect = Connect(VERSION, self.context.worker, base_environment(), SUBMITTER)
        settings = SupervisorSettings(str(directory), FIXED_USER, submitters=submitters)
        self.supervisor = SupervisorClient(directory, connect, Configure(processes_max=processes_max), settings)
        self.runner = CommandRunner(self.context, self.on_progress, self.output, self.supervisor, ("", ""))


@pytest.fixture
async def lab() -> AsyncIterator[SubmitterHarness]:
    with traversable_directory() as directory:
        async with SubmitterHarness(directory) as harness:
            yield harness


def submitted_in_directory(path: Path) -> dict[str, Any]:
    return {"submit_dir": SubmitDir(str(path), path.stat().st_ino, path.stat().st_uid)}


@needs_root
async def test_command_runs_as_submitter_in_submit_directory(lab: SubmitterHarness) -> None:
    home = lab.context.directory / "home"
    home.mkdir(0o700)
    os.chown(home, pwd.getpwnam(USER).pw_uid, -1)
    script = "pwd; id -un; echo $HOME; touch mine; test $PWD != $TASKD_TASK_DIR && touch $TASKD_TASK_DIR/x && echo both"
    finished = await lab.run(shell=script, owner=USER, **submitted_in_directory(home))
    assert finished.stdout.split() == [str(home), USER, pwd.getpwnam(USER).pw_dir, "both"]
    assert (home / "mine").owner() == USER
    assert not finished.report.missed_submit_dir
    (home / "mine").unlink()


@needs_root
async def test_function_runs_as_submitter(lab: SubmitterHarness) -> None:
    runner = PythonRunner(lab.context, lab.on_progress, lab.supervisor, ("", ""), 2, PATH_DEFAULT)
    params = {"work": work_param("print(__import__('os').getuid())")}
    for owner, expected in ((USER, str(pwd.getpwnam(USER).pw_uid)), ("root", "NoSuchUser")):
        launch = LaunchRequest(new_key(), TaskSpec("python", owner=owner, params=msgspec.json.encode(params)))
        runner.start([launch])
        finished = await lab.wait_finished(launch.key)
        assert (finished.stdout.strip() or finished.error.type) == expected
    await runner.close()


@needs_root
async def test_unavailable_submit_directory_falls_back_to_scratch_or_fails_if_required(lab: SubmitterHarness) -> None:
    private = lab.context.directory / "closed"
    private.mkdir(0o700)
    actual = submitted_in_directory(lab.context.directory)["submit_dir"]
    others = (
        actual._replace(inode=actual.inode + 1),
        actual._replace(path="/nowhere"),
        actual._replace(path="\0"),
    )
    for submit_dir in (*others, submitted_in_directory(private)["submit_dir"]):
        finished = await lab.run(shell="test $PWD = $TASKD_TASK_DIR", owner=USER, submit_dir=submit_dir)
        assert (finished.outcome, finished.report.missed_submit_dir) == (Outcome.OK, True), submit_dir
        assert "ran in a scratch directory" in finished.report.warnings[0]
        finished = await lab.run("echo", "it ran", owner=USER, submit_dir=submit_dir._replace(is_required=True))
        assert (finished.outcome, finished.error.type, finished.stdout) == (Outcome.SPAWN_FAILED, NOT_MOUNTED, ""), (
            submit_dir
        )
        assert submit_dir.path in finished.error.message


@needs_root
async def test_submit_directory_with_same_inode_but_other_owner_is_not_used(lab: SubmitterHarness) -> None:
    attacker_directory = lab.context.directory / "planted"
    attacker_directory.mkdir()
    os.chown(attacker_directory, pwd.getpwnam(FIXED_USER).pw_uid, -1)
    submitted_in = SubmitDir(str(attacker_directory), attacker_directory.stat().st_ino, pwd.getpwnam(USER).pw_uid)
    finished = await lab.run(shell="test $PWD = $TASKD_TASK_DIR", owner=USER, submit_dir=submitted_in)
    assert (finished.outcome, finished.report.missed_submit_dir) == (Outcome.OK, True)
    finished = await lab.run("pwd", owner=USER, **submitted_in_directory(attacker_directory))
    assert finished.stdout == f"{attacker_directory}\n", (
        "a colleague's directory works, if the task was submitted there"
    )


@needs_root
async def test_inaccessible_state_directory_is_reported_as_worker_fault(lab: SubmitterHarness) -> None:
    lab.context.directory.chmod(0o700)
    finished = await lab.run("true", owner=USER)
    assert (finished.outcome, finished.error.type) == (Outcome.SPAWN_FAILED, MACHINE_ERROR)


@needs_root
@pytest.mark.parametrize("owner", ["root", "daemon", "no-such-user", "../root", "0", "65534"])
async def test_task_whose_owner_has_no_regular_unix_account_fails_to_start(lab: SubmitterHarness, owner: str) -> None:
    finished = await lab.run("id", owner=owner)
    assert (finished.outcome, finished.error.type, finished.stdout) == (Outcome.SPAWN_FAILED, "NoSuchUser", "")


@needs_root
async def test_supervisor_caps_requested_process_limit() -> None:
    for requested, expected in ((200, "200"), (100_000, "16384")):
        with traversable_directory() as directory:
            async with SubmitterHarness(directory, processes_max=requested) as harness:
                finished = await harness.run(shell="grep 'Max processes' /proc/self/limits", owner=USER)
                assert finished.stdout.split()[2:4] == [expected, expected]


@needs_root
async def test_running_tasks_as_submitter_requires_configured_submitters_group() -> None:
    with traversable_directory() as directory:
        harness = SubmitterHarness(directory, submitters="")
        with pytest.raises(ConfigError, match="TASKD_SUBMITTERS=GROUP"):
            await harness.supervisor.open()
        assert harness.supervisor._process is not None
        harness.supervisor._process.terminate()
        harness.supervisor._process.wait(WAIT_S)


def test_attempt_terminated_during_user_lookup_does_not_start() -> None:
    """Uses mocks, because with a real supervisor the lookup can finish before the next message arrives."""
    unused = Mock()
    exits: list[ProcessExited] = []
    start = StartProcess("attempt", b"", is_command=True, user=USER)
    monitor = DiskSpaceMonitor(unused, "/", "/", unused)
    process = SupervisedProcess(start, [], unused, unused, monitor, unused, lambda _, finished: exits.append(finished))
    process.terminate()
    process.launch(unused, None, unused)
    assert [(finished.outcome, finished.started_utc) for finished in exits] == [(Outcome.PREEMPTED, 0)]
    assert unused.mock_calls == []


async def test_single_user_worker_uses_submit_directory_only_for_that_user(tmp_path: Path) -> None:
    current_user = pwd.getpwuid(os.getuid()).pw_name
    (tmp_path / "worker").mkdir()
    async with CommandHarness(tmp_path / "worker") as harness:
        same_user = await harness.run("pwd", owner=current_user, **submitted_in_directory(tmp_path))
        other = await harness.run("pwd", owner="alice", **submitted_in_directory(tmp_path))
        wrote = await harness.run("touch", "answer.txt", owner="alice", **submitted_in_directory(tmp_path))
    assert (same_user.stdout.strip(), same_user.report.missed_submit_dir) == (str(tmp_path), False)
    assert (other.stdout.strip() != str(tmp_path), other.report.missed_submit_dir) == (True, True)
    assert (same_user.report.warnings, other.report.warnings) == ((), ())
    assert (wrote.report.leftover.count, wrote.report.leftover.is_significant) == (1, True)
