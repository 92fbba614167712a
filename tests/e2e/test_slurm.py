"""The Slurm commands on real daemons: behavior that job scripts and programs rely on."""

import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from taskd.cli.main import run
from taskd.integrations.slurm.commands import sbatch
from tests.support.cluster import Cluster, eventually
from tests.support.lan import lan, lan_skip_reason
from tests.support.replicas import replicas

Slurm = Callable[..., str]
NO_LAN = lan_skip_reason()


@pytest.fixture
def slurm(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Slurm:
    """A function that runs a Slurm command in a temporary directory and returns its stdout."""
    assert run(["slurm", "install", str(tmp_path / "bin")]) == 0
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))

    def call(*args: str, script: str = "") -> str:
        process = subprocess.run(args, input=script, capture_output=True, text=True, timeout=60, check=False)
        assert process.returncode == 0, process.stderr
        return process.stdout

    return call


def finished_jobs(slurm: Slurm, job: str) -> list[str]:
    """Return the sacct lines (ID, state, exit code) of `job`, or an empty list until it has finished."""
    lines = slurm("sacct", "-nP", "-j", job, "-o", "JobID,State,ExitCode").splitlines()
    return [] if any(state in line for line in lines for state in ("PENDING", "RUNNING")) else lines


def test_batch_script_runs_as_on_slurm(slurm: Slurm, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("BASH_FUNC_module%%", "() {  echo module $*\n}")
    script = """#!/bin/bash
#SBATCH -J scan -n 2 -o %x-%j.txt
module load torch
echo "$SLURM_JOB_NAME in $(basename $PWD) with $*"
srun -l sh -c 'echo task $SLURM_PROCID of $SLURM_NTASKS' | sort
echo "no more disk" >&2
exit 3
"""
    job = slurm("sbatch", "--parsable", "/dev/stdin", "one", "two words", script=script).strip()
    assert eventually(lambda: finished_jobs(slurm, job)) == [f"{job}|FAILED|3:0"]
    expected = "module load torch\nscan in work with one two words\n0: task 0 of 2\n1: task 1 of 2\nno more disk\n"
    assert Path(f"scan-{job}.txt").read_text() == expected
    assert slurm("sacct", "-nP", "-j", f"{job}.batch", "-o", "ReasonText") == "no more disk\n"
    assert job in slurm("squeue", "-h", "-t", "all", "-o", "%i")


def test_singleton_dependency_waits_for_all_earlier_jobs_with_same_name(slurm: Slurm):
    def submit(*options: str) -> str:
        return slurm("sbatch", "--parsable", *options, "--wrap", "true").strip()

    single, array_job = (submit("-J", "sweep", "--begin=now+1hour", *more) for more in ((), ("-a", "1-3")))
    other = submit("-J", "other", "--begin=now+1hour")
    collector = submit("-J", "sweep", "-d", "singleton")
    for earlier in (single, array_job):
        assert slurm("squeue", "-h", "-j", collector, "-o", "%t %r") == "PD Dependency\n"
        slurm("scancel", earlier)
    assert eventually(lambda: finished_jobs(slurm, collector)) == [f"{collector}|COMPLETED|0:0"]
    slurm("scancel", other)


def test_job_array_supports_listing_dependencies_and_cancellation(slurm: Slurm):
    first = slurm("sbatch", "--parsable", "-a", "1,3%1", "--wrap", "echo $SLURM_ARRAY_TASK_ID $SLURM_JOB_ID").strip()
    assert sorted(eventually(lambda: finished_jobs(slurm, first))) == [
        f"{first}_1|COMPLETED|0:0",
        f"{first}_3|COMPLETED|0:0",
    ]
    assert Path(f"slurm-{first}_3.out").read_text() == f"3 {int(first) + 20}\n"
    assert finished_jobs(slurm, str(int(first) + 20)) == [f"{first}_3|COMPLETED|0:0"]
    second = slurm("sbatch", "-d", f"afterok:{first}_3", "-a", "5-8%1", "--wrap", "sleep 60").split()[-1]
    running = f"{second}_5 R\n{second}_[6-8%1] PD\n"
    eventually(lambda: slurm("squeue", "-h", "-j", second, "-o", "%i %t") == running)
    slurm("scancel", f"{second}_5")
    eventually(lambda: f"{second}_6 R" in slurm("squeue", "-h", "-j", second, "-o", "%i %t"))
    slurm("scancel", second)
    eventually(lambda: slurm("squeue", "-h", "-j", second) == "")


def test_scancel_cancels_only_jobs_matching_filters(slurm: Slurm):
    job = slurm("sbatch", "--parsable", "-J", "scan", "-a", "1-5%1", "--wrap", "sleep 60").strip()
    squeue = partial(slurm, "squeue", "-h", "-j", job, "-o", "%i %t")
    eventually(lambda: squeue() == f"{job}_1 R\n{job}_[2-5%1] PD\n")
    slurm("scancel", "--name", "other", job)
    slurm("scancel", "--user", "")  # Simulates an unset shell variable.
    slurm("scancel", f"{job}_4")
    assert squeue() == f"{job}_1 R\n{job}_[2-3,5%1] PD\n"
    assert squeue("-r", "-t", "PD", "-S", "-i") == f"{job}_5 PD\n{job}_3 PD\n{job}_2 PD\n"
    slurm("scancel", "--state", "PENDING", job)
    assert squeue() == f"{job}_1 R\n"
    slurm("scancel", "--name", "scan")
    eventually(lambda: squeue() == "")


def test_squeue_sinfo_and_scancel_read_filters_from_environment_variables(slurm: Slurm):
    job = slurm("sbatch", "--parsable", "-a", "1-2%1", "--wrap", "sleep 60").strip()
    squeue = ("squeue", "-h", "-j", job, "-o", "%t")
    eventually(lambda: slurm(*squeue) == "R\nPD\n")
    assert slurm("env", "SQUEUE_STATES=PD", *squeue) == "PD\n"
    assert slurm("env", "SQUEUE_USERS=bert", *squeue) == ""
    assert slurm("env", "SQUEUE_USERS=bert", "SQUEUE_STATES=wrong", *squeue, "--me", "-tR") == "R\n"
    assert slurm("env", "SINFO_PARTITION=night", "sinfo", "-ho", "%P") == "night\n"
    slurm("env", "SCANCEL_NAME=other", "scancel", job)
    slurm("env", "SCANCEL_STATE=PENDING", "SCANCEL_INTERACTIVE=false", "scancel", job)
    assert slurm(*squeue) == "R\n"
    slurm("env", "SCANCEL_STATE=PENDING", "scancel", "-tR", job)
    eventually(lambda: slurm(*squeue) == "")


def test_srun_reads_job_options_from_environment(slurm: Slurm):
    variables = ("SLURM_NTASKS=2", "SLURM_ACCOUNT=lab", "SLURM_JOB_NAME=weak", "SLURM_MEM_PER_NODE=200M")
    line = "echo $SLURM_JOB_ACCOUNT $SLURM_JOB_NAME $SLURM_MEM_PER_NODE"
    assert slurm("env", *variables, "srun", "-J", "strong", "sh", "-c", line) == "lab strong 200\n" * 2


def test_sacct_lists_matching_jobs_oldest_first(slurm: Slurm):
    first, second = (slurm("sbatch", "-W", "--parsable", "-A", name, "--wrap", "true").strip() for name in "ab")
    assert slurm("sacct", "-nPb", "-A", "a,b") == f"{first}|COMPLETED|0:0\n{second}|COMPLETED|0:0\n"
    assert slurm("sacct", "-n", "-E", "2020-01-01") == ""
    end, cpus, _ = slurm("sacct", "-n", "-A", "b", "-o", "end,ncpus,totalcpu").split()
    assert (len(end), cpus) == (len("2027-01-20T12:34:56"), "1")


def test_sbatch_rejects_job_that_no_worker_can_run(slurm: Slurm):
    process = subprocess.run(["sbatch", "-c", "9999", "--wrap", "true"], capture_output=True, text=True, check=False)
    assert (process.returncode, process.stdout) == (1, "")
    assert "no connected worker could ever run it" in process.stderr


def test_squeue_shows_pending_reason(slurm: Slurm):
    slurm("taskd", "queue", "pause", "held")
    paused = slurm("sbatch", "--parsable", "-p", "held", "--wrap", "true").strip()
    late = slurm("sbatch", "--parsable", "--begin=now+1hour", "--wrap", "true").strip()
    last = slurm("sbatch", "--parsable", "-d", f"afterok:{late}", "--wrap", "true").strip()
    output = slurm("squeue", "-h", "-j", f"{paused},{late},{last}", "-O", "StateCompact,Reason")
    assert output.split() == ["PD", "QueuePaused", "PD", "BeginTime", "PD", "Dependency"]
    assert "held down" in slurm("sinfo", "-o", "%P %a")
    slurm("scancel", paused, late, last)


def test_afternotok_starts_job_only_after_failure(slurm: Slurm):
    good, bad = (slurm("sbatch", "--parsable", "--wrap", line).strip() for line in ("true", "false"))
    for first, state in ((good, "CANCELLED"), (bad, "COMPLETED")):
        job = slurm("sbatch", "--parsable", "-d", f"afternotok:{first}", "--wrap", "true").strip()
        assert eventually(partial(finished_jobs, slurm, job)) == [f"{job}|{state}|0:0"]


def test_taskd_commands_accept_slurm_job_ids(slurm: Slurm):
    args = ("-a", "3,7", "-o", "logs/%a.txt", "--wrap", "echo I am $SLURM_ARRAY_TASK_ID")
    job = slurm("sbatch", "-W", "--parsable", *args).strip()
    assert slurm("taskd", "logs", f"{job}_7") == Path("logs/7.txt").read_text() == "I am 7\n"
    assert "2 succeeded" in slurm("taskd", "wait", job) + slurm("taskd", "show", job)
    assert f"{job}_7 " in slurm("sacct", "-j", job)


def test_batch_signal_option_signals_script(slurm: Slurm):
    """The signal is sent immediately because the time limit is only a minute."""
    script = "trap 'echo saved; exit 0' USR1; touch begun; while :; do sleep 0.1; done"
    job = slurm("sbatch", "--parsable", "-t", "1", "--signal=B:USR1@60", "--wrap", script).strip()
    # If the shell has not installed its trap yet, the signal kills it, as on Slurm.
    assert eventually(lambda: finished_jobs(slurm, job)) in ([f"{job}|COMPLETED|0:0"], [f"{job}|FAILED|0:10"])


def test_sbatch_wait_blocks_and_returns_job_exit_code(slurm: Slurm):
    assert slurm("sbatch", "-W", "-a", "1-2", "--wrap", "echo $SLURM_ARRAY_TASK_ID > $SLURM_ARRAY_TASK_ID")
    assert [Path(name).read_text() for name in "12"] == ["1\n", "2\n"]
    assert subprocess.run(["sbatch", "-QW", "--wrap", "exit 3"], timeout=60, check=False).returncode == 3
    array = ["sbatch", "-QW", "-a", "5,7", "--wrap", "exit $SLURM_ARRAY_TASK_ID"]
    assert subprocess.run(array, timeout=60, check=False).returncode == 7


def test_sinfo_marks_default_partition_with_asterisk(slurm: Slurm):
    assert "default*" in slurm("sinfo", "-o", "%P").splitlines()


def test_job_inherits_umask_and_open_file_limit_and_leaves_omp_num_threads_unset(slurm: Slurm):
    script = "#!/bin/sh\necho $(umask) $(ulimit -n) ${OMP_NUM_THREADS:-unset}; touch made\n"
    first = slurm("sbatch", "--parsable", "--wrap", "true").strip()
    line = f"unset OMP_NUM_THREADS; umask 002; ulimit -Sn 2000; sbatch --wait -c 1 -d afterok:{first} -o out"
    slurm("sh", "-c", line, script=script)
    assert Path("out").read_text() == "0002 2000 unset\n"
    assert [Path(name).stat().st_mode & 0o777 for name in ("out", "made")] == [0o664, 0o664]


@pytest.mark.namespaces
@pytest.mark.skipif(NO_LAN is not None, reason=str(NO_LAN))
def test_job_ids_are_unique_across_network_partition(
    slurm: Slurm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    """sbatch runs in this process for speed, so the two sides submit within milliseconds of each other."""
    names: dict[str, str] = {}  # by job number

    with lan(4) as network, replicas(tmp_path, 2, 2, network) as lab:
        network.partition([1, 3], [2, 4])
        lab.wait_leader(2, lab.schedulers[1], lab.workers[1])
        for count, side in product(range(60), lab.schedulers):
            monkeypatch.setenv("TASKD_SOCKET", str(side.socket))
            sbatch.run(["--parsable", "--wrap", f"echo {side.home.name}-{count}"])
            names[capsys.readouterr().out.strip()] = f"{side.home.name}-{count}"
        assert len(names) == 120
        network.heal()
        lab.wait_until_converged()
        lines = eventually(lambda: finished_jobs(slurm, ",".join(names)))
    assert set(lines) == {f"{number}|COMPLETED|0:0" for number in names}
    assert {number: Path(f"slurm-{number}.out").read_text().strip() for number in names} == names
