"""Parsl, PSI/J, dask-jobqueue, submitit, Snakemake and JupyterHub use taskd's Slurm commands, unmodified.

Each client keeps its defaults. The exceptions keep traffic on loopback and files in the test's directory, or have a
comment.
"""

import getpass
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import cluster, eventually, free_port
from tests.support.slurm_users import environment_at

TIMEOUT_S = 300  # PSI/J polls its jobs every 30 s, Snakemake every 40 s and Parsl every 60 s.

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)

PARSL = """
import json, parsl
from parsl.executors import HighThroughputExecutor
from parsl.providers import SlurmProvider

@parsl.python_app
def square(number):
    import os
    return number * number, os.environ["SLURM_JOB_ID"]

provider = SlurmProvider()
with parsl.load(parsl.Config(executors=[HighThroughputExecutor(address="127.0.0.1", provider=provider)])):
    squares, jobs = zip(*[future.result() for future in [square(number) for number in range(20)]])
    assert set(jobs) == set(provider.resources), jobs
    states = [status.state.name for status in provider.status([*provider.resources])]
print(json.dumps({"squares": squares, "states": states}))
"""

PSIJ = """
import json, pathlib
from psij import Job, JobExecutor, JobSpec, JobState

executor = JobExecutor.get_instance("slurm")
scripts = {"succeeds": "echo $SLURM_JOB_ID; cat $PSIJ_NODEFILE", "fails": "exit 3", "cancelled": "sleep 600"}
jobs = {}
for name, script in scripts.items():
    jobs[name] = Job(JobSpec(executable="/bin/sh", arguments=["-c", script], stdout_path=pathlib.Path(name).absolute()))
    executor.submit(jobs[name])
assert jobs["cancelled"].wait(target_states=[JobState.ACTIVE]).state == JobState.ACTIVE
assert jobs["cancelled"].native_id in executor.list()
jobs["cancelled"].cancel()
ends = {name: job.wait() for name, job in jobs.items()}
job_id, _node = pathlib.Path("succeeds").read_text().split()
assert job_id == jobs["succeeds"].native_id
print(json.dumps({name: [str(end.state), end.exit_code] for name, end in ends.items()}))
"""

DASK = """
import json, os
from dask_jobqueue import SLURMCluster
from distributed import Client

loopback = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
with SLURMCluster(cores=1, memory="500MB", scheduler_options=loopback) as slurm, Client(slurm) as client:
    slurm.scale(jobs=2)
    client.wait_for_workers(2)
    jobs = client.run(lambda: os.environ["SLURM_JOB_ID"])
    assert sorted(jobs.values()) == sorted(job.job_id for job in slurm.workers.values()), jobs
    print(json.dumps(client.gather(client.map(lambda number: number * number, range(20)))))
"""

# The first run waits for the signal. The second run can only learn of the first from the checkpoint.
SUBMITIT = """
import json, os, pathlib, signal, sys, time, submitit

class Training(submitit.helpers.Checkpointable):
    def __init__(self):
        self.runs = []

    def __call__(self):
        self.runs.append([os.environ["SLURM_JOB_ID"], os.environ.get("SLURM_RESTART_COUNT")])
        pathlib.Path("started").touch()
        while len(self.runs) == 1:
            signal.pause()
        return self.runs

cause = sys.argv[1]
executor = submitit.AutoExecutor(folder="logs")
assert executor.cluster == "slurm"
if cause == "time limit":
    # The signal is due after 15 s, which leaves submitit time to install its handler on a busy machine.
    executor.update_parameters(timeout_min=2, slurm_signal_delay_s=105)
job = executor.submit(Training())
if cause != "time limit":
    while not pathlib.Path("started").exists():
        assert not job.done(), job.stderr()
        time.sleep(0.1)
    job._interrupt(timeout=cause == "signal")
jobs, restart_counts = zip(*job.result())
assert set(jobs) == {job.job_id}, jobs
print(json.dumps(restart_counts))
"""

MPI_PROGRAM = r"""
#include <mpi.h>
#include <stdio.h>

int main(void) {
    int rank, size, sum;
    MPI_Init(NULL, NULL);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    int share = rank + 1;
    MPI_Allreduce(&share, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("rank %d of %d has the sum %d\n", rank, size, sum);
    return MPI_Finalize();
}
"""

SNAKEFILE = """
rule ranks:
    output: "ranks"
    resources: tasks=2, mpi=config["launcher"]
    shell: "{resources.mpi} -n {resources.tasks} ./sum > {output}"
"""

MPI_COMPILERS = {"mpirun.openmpi": "mpicc.openmpi", "mpiexec.mpich": "mpicc.mpich"}
MPI_VARIABLES = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    # Snakemake removes SLURM_NODELIST. Open MPI then fails under Slurm too, unless it ignores the allocation.
    "OMPI_MCA_ras": "^slurm",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "OMPI_MCA_oob_tcp_if_include": "lo",
    "OMPI_MCA_btl_tcp_if_include": "lo",
}

JUPYTERHUB = """
import os, batchspawner

c.JupyterHub.spawner_class = "batchspawner.SlurmSpawner"
c.JupyterHub.authenticator_class = "dummy"
c.JupyterHub.bind_url = "http://127.0.0.1:{public_port}"
c.JupyterHub.hub_bind_url = "http://127.0.0.1:{hub_port}"
c.ConfigurableHTTPProxy.api_url = "http://127.0.0.1:{proxy_port}"
c.Authenticator.allowed_users = ["{user}"]
c.JupyterHub.services = [dict(name="test", api_token="{token}")]
scopes = ["read:users", "admin:servers", "access:servers"]
c.JupyterHub.load_roles = [dict(name="test", services=["test"], scopes=scopes)]

c.SlurmSpawner.exec_prefix = ""  # The default is sudo, and the hub already runs as the user.
c.SlurmSpawner.env_keep = ["PATH", "TASKD_SOCKET"]  # The hub starts sbatch without its own environment.
c.SlurmSpawner.environment = dict(HOME=os.getcwd(), JUPYTERHUB_SERVICE_URL="http://127.0.0.1:0/user/{user}/")
c.SlurmSpawner.args = ["--allow-root"]
"""


@dataclass
class User:
    """The working directory and environment of a user who runs Slurm commands."""

    directory: Path
    env: dict[str, str]

    @contextmanager
    def start(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        """Run Python, and kill any leftover helper processes when the block exits."""
        with subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.directory,
            env=self.env,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, *arguments: str) -> str:
        """Run Python, assert that it succeeds, and return its output."""
        with self.start(*arguments) as process:
            output, _ = process.communicate(timeout=TIMEOUT_S)
            assert process.returncode == 0, output
            return output

    def result_of(self, program: str, *arguments: str) -> Any:
        """Run a program and parse its last output line as JSON."""
        (self.directory / "program.py").write_text(program)
        return json.loads(self.run("program.py", *arguments).splitlines()[-1])

    def queue(self) -> list[str]:
        """Return the states of unfinished jobs."""
        return subprocess.check_output(["squeue", "-h", "-o", "%T"], env=self.env, text=True).split()


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    directory = tmp_path / "shared"
    directory.mkdir()
    # JupyterHub connects to the node by the name that squeue prints.
    with cluster(tmp_path, 1, "--name", "localhost", env={"TASKD_WORKER_SLOTS": "4"}) as local_cluster:
        yield User(directory, {**environment_at(local_cluster.head), "HOME": str(directory)})


def test_parsl_runs_work_in_slurm_job_and_cancels_job_on_exit(user: User) -> None:
    assert user.result_of(PARSL) == {"squares": [it * it for it in range(20)], "states": ["RUNNING"]}
    eventually(lambda: not user.queue(), TIMEOUT_S)


def test_psij_reports_final_state_of_each_job(user: User) -> None:
    assert user.result_of(PSIJ) == {
        "succeeds": ["COMPLETED", 0],
        "fails": ["FAILED", 3],
        "cancelled": ["CANCELED", None],
    }


def test_dask_jobqueue_runs_work_in_two_slurm_jobs_and_cancels_them_on_exit(user: User) -> None:
    assert user.result_of(DASK) == [it * it for it in range(20)]
    eventually(lambda: not user.queue(), TIMEOUT_S)


@pytest.mark.parametrize("cause", ["time limit", "signal", "preemption"])
def test_submitit_resumes_from_checkpoint(user: User, cause: str) -> None:
    assert user.result_of(SUBMITIT, cause) == [None, "1"]


@pytest.mark.parametrize("launcher", MPI_COMPILERS)
def test_snakemake_runs_an_mpi_rule(user: User, launcher: str) -> None:
    compiler = MPI_COMPILERS[launcher]
    if not (shutil.which(launcher) and shutil.which(compiler)):
        pytest.skip(f"{launcher} or {compiler} is not installed")
    subprocess.run([compiler, "-x", "c", "-o", user.directory / "sum", "-"], input=MPI_PROGRAM, text=True, check=True)
    (user.directory / "Snakefile").write_text(SNAKEFILE)
    user.env.update(MPI_VARIABLES)
    user.run("-m", "snakemake", "--executor", "slurm", "--jobs", "1", "--config", f"launcher={launcher}")
    lines = (user.directory / "ranks").read_text().splitlines()
    assert sorted(lines) == ["rank 0 of 2 has the sum 3", "rank 1 of 2 has the sum 3"]


def test_jupyterhub_starts_and_stops_a_server(user: User) -> None:
    name = getpass.getuser()
    token = secrets.token_hex()
    port = free_port()
    config = JUPYTERHUB.format(public_port=port, hub_port=free_port(), proxy_port=free_port(), user=name, token=token)
    (user.directory / "jupyterhub_config.py").write_text(config)
    (user.directory / "note.txt").write_text("hello")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def hub_request(method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"token {token}"}
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, headers, method=method)
        with opener.open(request, timeout=TIMEOUT_S) as response:
            return json.loads(response.read() or "null")

    def is_hub_ready() -> bool:
        assert hub.poll() is None
        try:
            return "version" in hub_request("GET", "/hub/api/")
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return False

    def settled_servers() -> Any:
        eventually(lambda: not hub_request("GET", f"/hub/api/users/{name}")["pending"], TIMEOUT_S)
        return hub_request("GET", f"/hub/api/users/{name}")["servers"]

    with user.start("-m", "jupyterhub") as hub:
        try:
            eventually(is_hub_ready, TIMEOUT_S)
            hub_request("POST", f"/hub/api/users/{name}/server", {"homedir": str(user.directory)})
            assert [server["ready"] for server in settled_servers().values()] == [True]
            assert user.queue() == ["RUNNING"]
            assert hub_request("GET", f"/user/{name}/api/contents/note.txt")["content"] == "hello"
            hub_request("DELETE", f"/hub/api/users/{name}/server")
            assert settled_servers() == {}
            eventually(lambda: not user.queue(), TIMEOUT_S)
        finally:
            hub.terminate()  # Only the hub can stop its proxy, which runs in a separate session.
            hub.wait(TIMEOUT_S)
