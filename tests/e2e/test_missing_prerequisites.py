"""Real workers without a shared directory or a secret: no task is lost, and the status identifies the machine."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.package_index import write_files
from tests.support.problems import assert_healthy, assert_in_status, problems_of
from tests.support.slurm_users import environment_at

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a mount namespace")

SETTINGS = {"TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_TASK_USER": "self", "TASKD_WORKER_SLOTS": "2"}
HANDLER = "import taskd\n\n@taskd.task('nothing')\ndef nothing():\n    pass\n"


def start_lab(lab: Cluster, directory: Path, healthy: int) -> Daemon:
    """Start a scheduler, `healthy` good workers and the worker `bare`, and return `bare`.

    `bare` has no secrets and sees an empty `nas` directory.
    """
    write_files(directory, {"nas/project/job.sh": "#!/bin/sh\necho 42 > answer.txt\n", "code/lab.py": HANDLER})
    secrets = write_files(directory / "secrets", {"token": "x", "token.access": 'users = ["*"]'})
    for path in (secrets, *secrets.iterdir()):
        path.chmod(0o700)
    address = f"127.0.0.1:{free_port()}"
    lab.add("head", "scheduler", "--listen", address, env=SETTINGS).start()
    settings = SETTINGS | {"TASKD_WORKER_HANDLERS": "lab", "TASKD_WORKER_HANDLER_PATH": str(directory / "code")}
    hide = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs empty "$0" && exec "$@"', str(directory / "nas"))
    bare = lab.add("bare", "worker", "--join", address, env=settings, prefix=hide)
    bare.is_forked = False
    workers = [bare.start()]
    for number in range(healthy):
        with_secrets = settings | {"TASKD_WORKER_SECRETS_DIR": str(secrets)}
        workers.append(lab.add(f"lab{number}", "worker", "--join", address, env=with_secrets).start())
    lab.wait_for_workers(len(workers))
    eventually(lambda: all(worker.offers_handlers() for worker in workers))
    return bare


@pytest.mark.parametrize("work", [{"argv": ["true"]}, {"type": "nothing"}], ids=["command", "handler"])
@pytest.mark.parametrize("need", ["directory", "secret"])
def test_tasks_succeed_despite_misconfigured_worker_and_status_reports_it(
    fresh: Cluster, tmp_path: Path, work: dict[str, Any], need: str
) -> None:
    start_lab(fresh, tmp_path, healthy=2)
    head = fresh.head
    project = f"{tmp_path}/nas/project"
    task = work | ({"cwd": project} if need == "directory" else {"secrets": {"TOKEN": "token"}})
    results = head.wait(head.submit(*[task] * 12))
    assert [result["state"] for result in results.values()] == ["succeeded"] * 12
    assert_in_status(head, project if need == "directory" else "this worker has no secrets")
    assert [problem["node"] for problem in problems_of(head, "no_progress")] == ["bare"]

    mistyped = work | ({"cwd": f"{project}x"} if need == "directory" else {"secrets": {"TOKEN": "tokne"}})
    (result,) = head.wait(head.submit(mistyped)).values()
    assert result["state"] == "failed"
    assert [problem["node"] for problem in problems_of(head, "no_progress")] == ["bare"]


def test_slurm_job_waits_until_its_directory_is_mounted(fresh: Cluster, tmp_path: Path) -> None:
    bare = start_lab(fresh, tmp_path, healthy=0)
    project = tmp_path / "nas/project"

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        env = environment_at(fresh.head)
        return subprocess.run(command, cwd=project, env=env, input="", capture_output=True, text=True, check=True)

    assert "ran in a scratch directory" in run("taskd", "run", "-n", "--", "true").stderr
    submitted = run("sbatch", "--parsable", "job.sh")
    assert submitted.stderr == ""
    assert_in_status(fresh.head, f"submit directory {project} is not available")
    assert "bare could not start it" in run("taskd", "explain", submitted.stdout.strip()).stdout
    assert bare.process is not None
    run("nsenter", "--mount", f"--target={bare.process.pid}", "umount", str(tmp_path / "nas"))
    run("taskd", "wait", submitted.stdout.strip())
    assert (project / "answer.txt").read_text() == "42\n"
    assert_healthy(fresh.head)
