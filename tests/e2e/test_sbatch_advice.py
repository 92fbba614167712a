"""If a job cannot access its directory, sbatch suggests a `taskd submit` command. These tests run it verbatim."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, cluster
from tests.support.runner_harness import USER, needs_root, traversable_directory
from tests.support.slurm_users import environment_at

pytestmark = needs_root

Shell = Callable[[str], subprocess.CompletedProcess[str]]
SWEEP = """#!/usr/bin/env bash
#SBATCH --array=0-2 --time=10 -c 1 --job-name="the rates"
#SBATCH --export=ALL,MODE='a b'
cd "$SLURM_SUBMIT_DIR"
RATES=(0.1 0.01 0.001)
mkdir -p out
echo "$(cat input) $1 $2 $MODE $COLOUR $SLURM_CPUS_PER_TASK $SLURM_JOB_NAME" > "out/${RATES[$SLURM_ARRAY_TASK_ID]}"
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    settings = {"TASKD_WORKER_TASK_USER": USER, "TASKD_WORKER_GPUS": "2", "TASKD_WORKER_CPUS": "8"}
    with traversable_directory() as directory, cluster(directory, 1, env=settings) as started:
        yield started


@pytest.fixture
def shell(lab: Cluster, tmp_path: Path) -> Shell:
    variables = {name: value for name, value in environment_at(lab.head).items() if name != "VIRTUAL_ENV"}
    (tmp_path / ".git").mkdir()

    def run(line: str) -> subprocess.CompletedProcess[str]:
        command = ["bash", "-c", f"export COLOUR=red; {line}"]
        process = subprocess.run(
            command, env=variables, cwd=tmp_path, input="", capture_output=True, text=True, check=False
        )
        assert process.returncode == 0, process.stderr
        return process

    return run


def suggested_command(warning: str) -> str:
    return next(line for line in warning.splitlines() if line.startswith("  taskd submit"))


def test_taskd_submit_command_suggested_by_sbatch_produces_job_output_files(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "my job.sh").write_text(SWEEP)
    (tmp_path / "input").write_text("sent")
    warning = shell("""sbatch --test-only 'my job.sh' "it's" '{}'""").stderr
    assert "no equivalent" not in warning
    shell(suggested_command(warning))
    results = {path.name: path.read_text() for path in (tmp_path / "out").iterdir()}
    assert results == dict.fromkeys(["0.1", "0.01", "0.001"], "sent it's {} a b red 1 the rates\n")


@pytest.mark.parametrize(
    "options",
    [
        "--gres=gpu:1 --mem=100 -n 2 -c 2 --time=1-02 --nice=5 -p long -A physics --no-requeue",
        "--exclusive --exclude=lab[1-2] --nodelist=worker1 --array=1-9:2%2",
        "--mem-per-cpu=50M --dependency=afterany:$(sbatch --parsable --wrap true 2>/dev/null)",
    ],
)
def test_taskd_submit_command_suggested_by_sbatch_preserves_job_options(shell: Shell, options: str) -> None:
    job = shell(f"sbatch --parsable --begin=now+5hours {options} --wrap true")
    task = shell(suggested_command(job.stderr).replace(" --wait", ""))
    job_detail, task_detail = (json.loads(shell(f"taskd show --json {it.stdout}").stdout) for it in (job, task))
    for field in (
        "name",
        "state",
        "queue",
        "priority",
        "resources",
        "exclusive",
        "timeout",
        "grace",
        "on_lost",
        "after",
    ):
        assert task_detail[field] == job_detail[field], field
    assert {it for it in job_detail["constraints"] if it.startswith("node")} <= set(task_detail["constraints"])


def test_sbatch_warning_lists_slurm_features_that_taskd_submit_does_not_support(shell: Shell, tmp_path: Path) -> None:
    script = f"#!/bin/sh\n#SBATCH --signal=USR1 -o log --hint=nomultithread\ncd {tmp_path}\nsrun echo $SLURM_JOB_ID\n"
    (tmp_path / "job.sh").write_text(script)
    last_line = shell("sbatch --test-only job.sh").stderr.splitlines()[-1]
    assert all(part in last_line for part in ("--signal", "--output", "$SLURM_JOB_ID", "srun", str(tmp_path)))
    assert "--hint" not in last_line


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
