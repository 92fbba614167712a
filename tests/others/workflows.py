"""submitit, Snakemake and a Nextflow imitation each run 200 jobs on two workers, one of which fails halfway."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import cluster, eventually, stop_supervisor
from tests.support.gate import weekly_except
from tests.support.slurm_users import environment_at

JOBS = 200
TIMEOUT_S = 1200

SUBMITIT = f"""
import pathlib, submitit

def square(number):
    pathlib.Path(f"out/{{number}}").write_text(str(number * number))
    return number * number

executor = submitit.AutoExecutor(folder="logs")
assert executor.cluster == "slurm"
executor.update_parameters(timeout_min=10)
assert [job.result() for job in executor.map_array(square, range({JOBS}))] == [it * it for it in range({JOBS})]
"""

SNAKEFILE = f"""
rule all:
    input: expand("out/{{number}}", number=range({JOBS}))

rule square:
    output: "out/{{number}}"
    shell: "echo $(({{wildcards.number}} * {{wildcards.number}})) > {{output}}"
"""

# As with errorStrategy 'retry': a job that has left the queue without an exit code is submitted again.
NEXTFLOW = rf"""
import getpass, pathlib, re, subprocess, time

def submit(number):
    work = pathlib.Path(f"work/{{number}}").absolute()
    work.mkdir(parents=True, exist_ok=True)
    options = (f"-J nf-square_({{number}})", f"-o {{work}}/.command.log", "--no-requeue", "--signal B:USR2@30", "-c 1",
        "-t 00:10:00", "--mem 100M")
    lines = ["#!/bin/bash", *(f"#SBATCH {{option}}" for option in options), "sleep 1",
        f"echo {{number * number}} > ../../out/{{number}}", "echo 0 > .exitcode"]
    (work / ".command.run").write_text("\n".join(lines))
    said = subprocess.check_output(["sbatch", ".command.run"], cwd=work, text=True)
    return re.search(r"Submitted batch job (\d+)", said)[1]

jobs = {{number: submit(number) for number in range({JOBS})}}
while jobs:
    time.sleep(1)
    ask = ["squeue", "--noheader", "-o", "%i %t", "-t", "all", "-u", getpass.getuser()]
    states = dict(line.split() for line in subprocess.check_output(ask, text=True).splitlines())
    for number, job in [*jobs.items()]:
        if pathlib.Path(f"work/{{number}}/.exitcode").exists():
            del jobs[number]
        elif states[job] not in ("PD", "CF", "R", "CG"):
            jobs[number] = submit(number)
"""

TOOLS = {
    "submitit": (SUBMITIT, ["workflow"]),
    "nextflow": (NEXTFLOW, ["workflow"]),
    "snakemake": (SNAKEFILE, ["-m", "snakemake", "-s", "workflow", "--executor", "slurm", "--jobs", str(JOBS)]),
}


@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize("tool", weekly_except(("submitit",), TOOLS))
def test_workflow_completes_despite_worker_failure(tool: str, tmp_path: Path) -> None:
    text, arguments = TOOLS[tool]
    out = tmp_path / "shared/out"
    out.mkdir(parents=True)
    (out.parent / "workflow").write_text(text)
    with (
        cluster(tmp_path, 2, env={"TASKD_WORKER_SLOTS": "2"}) as local_cluster,
        subprocess.Popen([sys.executable, *arguments], cwd=out.parent, env=environment_at(local_cluster.head)) as run,
    ):
        try:
            eventually(lambda: run.poll() is not None or len([*out.iterdir()]) >= JOBS // 2, TIMEOUT_S)
            local_cluster.daemons[1].kill()
            stop_supervisor(local_cluster.daemons[1].home)
            assert run.wait(TIMEOUT_S) == 0
        finally:
            run.kill()
    assert {int(path.name): int(path.read_text()) for path in out.iterdir()} == {it: it * it for it in range(JOBS)}
