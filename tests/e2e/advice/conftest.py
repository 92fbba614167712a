"""The shared cluster on which this directory's cases follow the advice in taskd's messages."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.integrations.slurm.installation import write_commands
from tests.support.advice import Bash, bash_at
from tests.support.cluster import Cluster, cluster

HANDLERS = """
import subprocess
from taskd.client.handler import current, task

@task("double")
def double(n: int):
    return 2 * n

@task("secret")
def secret():
    return len(current().secret("T"))

@task("progress")
def progress(code: str):
    current().progress(eval(code))

@task("spawn")
def spawn(waits: bool = False):
    process = subprocess.Popen(["sleep", "0" if waits else "60"])
    if waits:
        process.wait()
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("advice")
    (directory / "advised.py").write_text(HANDLERS)
    (directory / "secrets").mkdir(mode=0o700)
    settings = {
        "TASKD_WORKER_TASK_USER": "self",
        "TASKD_WORKER_SLOTS": "8",
        "TASKD_WORKER_CPUS": "8",
        "TASKD_WORKER_GPUS": "2",
        "TASKD_WORKER_HANDLERS": "advised",
        "TASKD_WORKER_HANDLER_PATH": str(directory),
        "TASKD_WORKER_SECRETS_DIR": str(directory / "secrets"),
    }
    with cluster(directory, env=settings) as running:
        write_commands(str(directory / "slurm"))
        yield running


@pytest.fixture
def bash(lab: Cluster, tmp_path: Path) -> Bash:
    secrets = lab.directory / "secrets"
    return bash_at(lab, tmp_path, XDG_CONFIG_HOME=str(tmp_path / "settings"), SECRETS=str(secrets), TERM="xterm")
