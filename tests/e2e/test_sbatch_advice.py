"""Warnings about job scripts on a cluster whose workers do not run tasks as their submitter."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, cluster
from tests.support.runner_harness import USER, needs_root, traversable_directory
from tests.support.slurm_users import environment_at

pytestmark = needs_root

Shell = Callable[[str], subprocess.CompletedProcess[str]]


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    settings = {"TASKD_WORKER_TASK_USER": USER}
    with traversable_directory() as directory, cluster(directory, 1, env=settings) as started:
        yield started


@pytest.fixture
def shell(lab: Cluster, tmp_path: Path) -> Shell:
    variables = {name: value for name, value in environment_at(lab.head).items() if name != "VIRTUAL_ENV"}
    (tmp_path / ".git").mkdir()

    def run(line: str) -> subprocess.CompletedProcess[str]:
        command = ["bash", "-c", line]
        process = subprocess.run(
            command, env=variables, cwd=tmp_path, input="", capture_output=True, text=True, check=False
        )
        assert process.returncode == 0, process.stderr
        return process

    return run


def test_sbatch_warns_that_job_will_not_see_its_directory(shell: Shell) -> None:
    assert "the job will not see this directory" in shell("sbatch --test-only --wrap true").stderr


@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("run --send . -- sh job.sh", 1),
        ("submit --project -- timeout 9 sh job.sh", 1),
        ("submit --send . --shell 'sh job.sh; true'", 1),
        ("submit --send . --each 's=*.sh' -- sh {s}", 1),
        ("submit --send . -- sbatch job.sh", 0),
    ],
)
def test_run_and_submit_warn_that_sbatch_directives_are_ignored(
    shell: Shell, tmp_path: Path, command: str, count: int
) -> None:
    (tmp_path / "job.sh").write_text("#!/bin/sh\n#SBATCH --gpus=1\ntrue\n")
    assert shell(f"taskd {command}").stderr.count("the #SBATCH lines of job.sh have no effect") == count
