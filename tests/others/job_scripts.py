"""Typical job scripts behave as they do on Slurm: same states, exit codes, signals and files.

job_scripts.json holds the results from a real Slurm. To re-record it, run `python -m tests.others.job_scripts` on a
machine with Slurm and two free CPUs.
"""

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.cluster import cluster, eventually
from tests.support.slurm_users import environment_at

RECORDED = Path(__file__).with_suffix(".json")
SBATCH = "sbatch --parsable"

# Each value is the shell command that submits the job and prints its ID, and the body of job.sh without the shebang.
SCRIPTS = {
    "arguments and modules": (
        f"module() {{ echo module $*; }}; export -f module; {SBATCH} --export=ALL,SEED=7 job.sh one 'two words'",
        """#SBATCH --job-name=fit --mem=1gb --time=0-01:00  # an hour
#SBATCH -N 1 -c 2 --mail-type=END
module load python/3.11
cd $SLURM_SUBMIT_DIR
echo $SLURM_JOB_NAME $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE $SEED "$2"
""",
    ),
    "array": (
        f"mkdir logs; {SBATCH} job.sh",
        """#SBATCH --array=0-4:2%2 --output=logs/%x_%A_%3a.out
echo $SLURM_ARRAY_TASK_{ID,COUNT,MIN,MAX,STEP}
test $SLURM_ARRAY_TASK_ID != 2
""",
    ),
    "dependencies": (
        f"a=$({SBATCH} job.sh 0); b=$({SBATCH} -d afterok:$a job.sh 5); {SBATCH} --dependency=afterany:$b job.sh 0",
        "#SBATCH -o chain.log --open-mode=append\necho step with $1\nexit $1\n",
    ),
    "heredoc": (
        f"mkdir run; echo pear > run/in; {SBATCH} -J mix -D run -i in < job.sh",
        "read fruit\ncat > settings <<END\n$fruit for $SLURM_JOB_NAME in ${PWD##*/}\nEND\n",
    ),
    "wrap": (f"{SBATCH} -o %x-%j.out -e %x-%j.err --wrap 'echo fine; echo wrong >&2; exit 3'", ""),
    "steps": (
        f"{SBATCH} job.sh",
        """#SBATCH --ntasks=2
srun -l sh -c 'echo $SLURM_PROCID of $SLURM_NTASKS $SLURM_NPROCS' | sort
for part in a b; do srun -n1 --overlap -o $part.txt echo $part & done
wait
srun -n1 sh -c 'exit 4' 2>/dev/null
""",
    ),
    "crash": (f"{SBATCH} job.sh", "echo before\nkill -KILL $$\n"),
    "cancelled": (
        f"job=$({SBATCH} job.sh); until [ -e begun ]; do sleep 0.1; done; scancel $job; echo $job",
        "touch begun\nexec sleep 600\n",
    ),
    "signal before the time limit": (
        f"{SBATCH} job.sh",
        "#SBATCH -t 2 --signal=B:USR1@110\ntrap 'echo saved; exit 0' USR1\nsleep 600 &\nwait\n",
    ),
    "time limit": (f"{SBATCH} job.sh", "#SBATCH -t 1\necho begun\nexec sleep 600\n"),
}


def run_job_script(
    name: str, directory: Path, environment: dict[str, str], states_command: Callable[[str], str]
) -> dict[str, object]:
    """Run a job script and return its final states and the files it wrote. `states_command` builds the shell command
    that prints a job's states.
    """
    submit_command, script = SCRIPTS[name]
    (directory / "job.sh").write_text(f"#!/bin/bash\n{script}")
    run = partial(subprocess.check_output, cwd=directory, env=environment, text=True, timeout=60)
    job = run(["bash", "-ec", submit_command]).strip()
    eventually(lambda: not run(["squeue", "-h"]), 200)
    (directory / "job.sh").unlink()
    files = {
        # Slurm writes the time of a cancellation into the output.
        str(path.relative_to(directory)).replace(job, "JOB"): re.sub("(?m)^slurmstepd.*\n", "", path.read_text())
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }
    return {"ends": sorted(run(["bash", "-ec", states_command(job)]).split()), "files": files}


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with cluster(tmp_path_factory.mktemp("lab")) as local_cluster:
        yield environment_at(local_cluster.head)


@pytest.mark.parametrize("name", SCRIPTS)
def test_job_script_outcome_matches_recorded_slurm(name: str, tmp_path: Path, environment: dict[str, str]) -> None:
    actual = run_job_script(name, tmp_path, environment, "sacct -nP -o State,ExitCode -j {}".format)
    assert actual == json.loads(RECORDED.read_text())[name]


def record() -> None:
    """Record the outcomes on a real Slurm.

    Uses scontrol because sacct needs a database. Job IDs must exceed 1,000 so that they are unambiguous in file names.
    """
    states_command = r"scontrol -o show job {} | sed -E 's/.*JobState=(\S+).* ExitCode=(\S+).*/\1|\2/'".format
    outcomes: dict[str, object] = {"version": subprocess.check_output(["sbatch", "--version"], text=True).strip()}
    for name in SCRIPTS:
        with tempfile.TemporaryDirectory() as directory:
            outcomes[name] = run_job_script(name, Path(directory), {**os.environ}, states_command)
    RECORDED.write_text(json.dumps(outcomes, indent=2) + "\n")


if __name__ == "__main__":
    record()
