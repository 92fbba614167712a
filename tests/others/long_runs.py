"""Real programs resume after a timeout, a cancel and retry, and a lost machine, just as they do when restarted
manually.

`make test-trainings WEEKLY=1 ARGS="-k emcee"` runs one program.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from signal import SIGKILL, SIGTERM

import pytest

from taskd.util.system.uv_program import find_uv
from tests.install.deploy.lab import Lab, lab_with_executable, run_in_login_shell
from tests.others.isolated_machines import IsolatedWorkers
from tests.others.long_programs import PROGRAMS, SOURCES, LongProgram
from tests.others.long_tasks import LongTask, run_manually
from tests.support.gate import weekly_except
from tests.support.package import package_skip_reason, run_on_host

# In a manual run, SIGTERM stands for a timeout or a cancel, and SIGKILL for a lost machine.
INTERRUPTIONS = [SIGTERM, SIGKILL]
RETRIES = ("--retries", "4", "--backoff", "1s")
SNAPSHOT_WAIT_S = 45
SERVICE_SNAPSHOT_WAIT_S = 150  # The packaged executable's snapshot interval cannot be shortened.
pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root"), pytest.mark.timeout(1200)]


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    if reason := package_skip_reason():
        pytest.skip(reason)
    with lab_with_executable(tmp_path) as booted_lab:
        yield booted_lab


def task_on_workers(program: LongProgram, workers: IsolatedWorkers, directory: Path, cleanup: ExitStack) -> LongTask:
    shutil.copytree(SOURCES, directory)
    variables = [f"TASKD_SOCKET={workers.head.socket}", f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"]
    shell = ["env", f"--chdir={directory}", *variables, "sh", "-c"]
    return LongTask(program, lambda line: [*shell, line], directory.with_name("output"), cleanup)


def task_in_lab(program: LongProgram, lab: Lab, user: str, cleanup: ExitStack) -> LongTask:
    def shell(line: str) -> list[str]:
        return lab[1].inside(shlex.join(["/usr/sbin/runuser", "--login", user, "--command", f"cd trainings && {line}"]))

    run_in_login_shell(lab, user, "cp -r /mnt/trainings .")
    return LongTask(program, shell, lab.directory / f"output-{user}", cleanup)


def install_service(lab: Lab) -> None:
    """Install taskd with lab1 as the leader, where anna and bert log in. Both machines are workers and find Optuna in
    /mnt/packages.
    """
    shutil.copytree(SOURCES, lab.shared / "trainings")
    options = ["--system-certs", "--constraints=constraints.txt", "--link-mode=copy"]
    run_on_host(
        find_uv(), "pip", "install", *options, "--compile-bytecode", "--target", lab.shared / "packages", "optuna"
    )
    lab.anna("sudo /mnt/folder/taskd install --role scheduler,worker --now")
    lab.anna("/mnt/folder/taskd node add lab2")
    lab[1].run("useradd --create-home --shell /bin/bash --groups taskd bert")


def test_installed_service_resumes_tasks_of_two_users(lab: Lab, tmp_path: Path, cleanup: ExitStack) -> None:
    programs = {"anna": PROGRAMS["optuna"], "bert": PROGRAMS["each_second"]}
    manual_runs = [run_manually(program, tmp_path / user, INTERRUPTIONS) for user, program in programs.items()]
    install_service(lab)
    tasks = [task_in_lab(program, lab, user, cleanup) for user, program in programs.items()]
    (lab.shared / "slow").touch()

    lab.anna("sudo taskd node drain lab2")
    timeout = f"--timeout={max(run.timeout_s for run in manual_runs)}s"
    for task in tasks:
        task.submit(Path("/mnt/slow"), *RETRIES, timeout, "--env", "PYTHONPATH=/mnt/packages")
    for task in tasks:
        task.expect_resume(after="the timeout")
        assert task.attempts()[0] == ("lab1", "timeout")
        task.cancel()

    lab.anna("sudo taskd node drain lab1 && sudo taskd node resume lab2")
    for task in tasks:
        task.retry_without_timeout()
    for task in tasks:
        task.expect_resume(after="the cancel")

    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda task: task.expect_snapshot(SERVICE_SNAPSHOT_WAIT_S), tasks))
    lab[2].kill()
    (lab.shared / "slow").unlink()
    lab.anna("sudo taskd node resume lab1")  # lab1 still has stale directories from before the cancel.
    for task, run in zip(tasks, manual_runs, strict=True):
        task.expect_resume(after="the loss")
        task.expect_result(run.result, partial(task.run_shell, task.program.summary_command))
        assert task.attempts() == [("lab2", "lost"), ("lab1", "ok")]
    failures = [f"{task.program.command_line}: {failure}" for task in tasks for failure in task.failures]
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize("name", weekly_except(("pytorch", "emcee"), PROGRAMS))
def test_resumed_task_produces_same_result_as_manually_restarted_program(
    name: str, tmp_path: Path, cleanup: ExitStack
) -> None:
    program = PROGRAMS[name]
    manual_run = run_manually(program, tmp_path / "by-hand", INTERRUPTIONS)
    workers = IsolatedWorkers(tmp_path, cleanup)
    task = task_on_workers(program, workers, tmp_path / "sent", cleanup)
    slow = tmp_path / "slow"
    slow.touch()

    # After the timeout, the task resumes on the same worker.
    workers.boot("first")
    task.submit(slow, *RETRIES, f"--timeout={manual_run.timeout_s}s")
    task.expect_resume(after="the timeout")
    assert task.attempts()[0] == ("first", "timeout")

    # After the cancel, it resumes on another worker from its final files.
    task.cancel()
    task.taskd("node", "drain", "first")
    second = workers.boot("second")
    task.retry_without_timeout()
    task.expect_resume(after="the cancel")

    # After that worker is lost, it resumes on a third worker from a snapshot of the running program.
    task.expect_snapshot(SNAPSHOT_WAIT_S)
    second.kill_all()
    slow.unlink()
    workers.boot("third")
    task.expect_resume(after="the loss")

    task.expect_result(manual_run.result, lambda: program.result_in(tmp_path / "sent"))
    assert not task.failures, "\n".join(task.failures)
    assert task.attempts() == [("second", "lost"), ("third", "ok")]


def test_pytorch_lightning_keeps_best_checkpoint_when_resumed_on_another_rootless_worker(
    tmp_path: Path, cleanup: ExitStack
) -> None:
    program = LongProgram("python lightning_monitor.py", "best.txt")
    workers = IsolatedWorkers(tmp_path, cleanup)
    task = task_on_workers(program, workers, tmp_path / "sent", cleanup)
    workers.boot_rootless("first")
    workers.boot_rootless("second")
    options = ("--name", "train", "--resume", "--send", ".", "--fetch", "best.txt", "--constraint", "node=first")
    task.taskd("submit", *options, "--", *program.command(tmp_path / "slow"))
    task.run_shell("! taskd wait train")
    task.taskd("retry", "train", "--constraint", "node=second", "--wait")
    assert (tmp_path / "sent/best.txt").read_text() == "epoch=2.ckpt"


@pytest.mark.weekly
def test_resume_at_different_sandbox_path_gives_correct_result_or_fails(tmp_path: Path, cleanup: ExitStack) -> None:
    program = PROGRAMS["ultralytics"]
    manual_run = run_manually(program, tmp_path / "by-hand", [SIGKILL])
    workers = IsolatedWorkers(tmp_path, cleanup)
    task = task_on_workers(program, workers, tmp_path / "sent", cleanup)
    slow = tmp_path / "slow"
    slow.touch()

    first = workers.boot("first")
    task.submit(slow)
    task.expect_snapshot(SNAPSHOT_WAIT_S)
    first.kill_all()
    slow.unlink()
    workers.boot("second", state="elsewhere")

    if task.wait() != "failed":
        task.expect_resume(after="the loss")
        task.expect_result(manual_run.result, lambda: program.result_in(tmp_path / "sent"))
    assert not task.failures, "\n".join(task.failures)
    assert task.attempts()[-1][0] == "second"
