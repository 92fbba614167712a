"""The runtime environment of a Slurm job: variables, steps, GPUs, signals and MPI.

Expected outputs are those of Slurm 22.05 unless a test says otherwise.
"""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import cluster, eventually
from tests.support.slurm_users import environment_at

MPI_PROGRAM = r"""
#include <mpi.h>
#include <stdio.h>
int main(int count, char **words) {
    int rank, size, sum;
    MPI_Init(0, 0);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    if (count > 1 && rank == 1) return 0;
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("%d/%d=%d\n", rank, size, sum);
    return MPI_Finalize();
}
"""
ONE_WORLD = ["0/4=6", "1/4=6", "2/4=6", "3/4=6"]


class SlurmUser:
    """Runs shell commands in a separate directory, with the Slurm commands on the PATH."""

    def __init__(self, environment: dict[str, str], directory: Path) -> None:
        self.environment = environment
        self.directory = directory

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-c", line],
            env=self.environment,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def output_of(self, line: str) -> str:
        process = self.run(line)
        assert process.returncode == 0, process.stderr
        return process.stdout

    def submit(self, options: str, body: str) -> str:
        (self.directory / "job.sh").write_text(body if body.startswith("#!") else f"#!/bin/bash\n{body}\n")
        return self.output_of(f"sbatch --parsable -o out -e err {options} job.sh").strip()

    def job(self, options: str, body: str) -> str:
        """Submit a job, wait for it to finish and return its stdout."""
        self.run(f"taskd wait {self.submit(options, body)}")
        return self.read("out")

    def read(self, name: str) -> str:
        path = self.directory / name
        return path.read_text() if path.exists() else ""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    settings = {"TASKD_WORKER_CPUS": "4", "TASKD_WORKER_SLOTS": "4", "TASKD_WORKER_GPUS": "2"}
    with cluster(tmp_path_factory.mktemp("lab"), env=settings) as lab:
        yield environment_at(lab.head) | {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}


@pytest.fixture
def user(environment: dict[str, str], tmp_path: Path) -> SlurmUser:
    return SlurmUser(environment, tmp_path)


# -- The job -----------------------------------------------------------------------------------------------------------


def test_standard_slurm_variables_are_set(user: SlurmUser):
    body = """echo $SLURM_{TASKS_PER_NODE,NTASKS_PER_NODE,NPROCS,GPUS_ON_NODE,GPUS_PER_NODE,JOB_GPUS,MEM_PER_CPU}
echo $SLURM_CLUSTER_NAME $((SLURM_JOB_ID < 2**31)) $(test "$SLURM_JOB_USER" = $(id -un) && echo user)
srun -n 1 bash -c 'echo $SLURM_STEP_{NUM_NODES,ID,GPUS,NUM_TASKS}'
test $(scontrol show hostnames "$SLURM_JOB_NODELIST") = $(uname -n) && echo host
scontrol show job $SLURM_JOB_ID | awk -F= '/Command=|StdOut=/ {print $2}'"""
    output = user.job("-N 1 --ntasks-per-node=2 --gpus-per-node=1 --mem-per-cpu=100", body)
    paths = [f"{user.directory}/job.sh", f"{user.directory}/out"]
    assert output.splitlines() == ["2 2 2 1 1 0 100", "taskd 1 user", "1 0 0 1", "host", *paths]


def test_job_has_private_tmpdir_that_is_removed_on_exit(user: SlurmUser):
    user.environment = {name: value for name, value in user.environment.items() if name != "TMPDIR"}
    mode, path = user.job("", "touch $TMPDIR/scratch.txt; stat -c '%a %n' $TMPDIR").split()
    assert (mode, Path(path).parent, Path(path).exists()) == ("700", Path("/tmp"), False)


def test_job_inherits_ulimits_according_to_propagate(user: SlurmUser):
    line = "ulimit -Ss 4000 -Sn 300; sbatch -W -o out --propagate={} --wrap 'ulimit -s; ulimit -n' >/dev/null; cat out"
    assert user.output_of(line.format("ALL")).split() == ["4000", "300"]
    assert user.output_of(line.format("STACK")).split()[1] != "300"


def test_mapped_but_untouched_memory_does_not_count_toward_limit(user: SlurmUser):
    body = "python -c 'import mmap; mmap.mmap(-1, 1 << 30, flags=mmap.MAP_PRIVATE)[0] = 1; print(1)'"
    assert user.job("--mem=200M", body) == "1\n"


def test_export_none_gives_login_environment_with_slurm_commands(user: SlurmUser):
    user.environment = user.environment | {"OF_THE_SUBMITTER": "1"}
    path = subprocess.check_output(["env", "-i", "bash", "-lc", "echo $PATH"], text=True).splitlines()[-1]
    output = user.job("--export=NONE", "echo ${OF_THE_SUBMITTER:-none}; sbatch --version; echo $PATH").splitlines()
    assert output[:2] == ["none", "slurm-taskd 22.05.8"]
    assert "/usr/bin" in set(path.split(":")) & set(output[2].split(":"))


def test_login_shell_keeps_slurm_commands_on_path(user: SlurmUser):
    assert user.job("", "#!/bin/bash -l\nsrun --version\n").splitlines()[-1] == "slurm-taskd 22.05.8"


def test_exclusive_job_gets_whole_machine_after_other_jobs_finish(user: SlurmUser):
    user.submit("", "until test -e go; do sleep 0.05; done")
    exclusive_job = user.output_of(
        "sbatch --parsable --exclusive -o alone --wrap 'echo $SLURM_CPUS_ON_NODE $SLURM_JOB_GPUS'"
    )
    assert user.output_of(f"squeue -h -o %R -j {exclusive_job}") == "(Resources)\n"
    user.output_of(f"touch go; taskd wait {exclusive_job}")
    assert user.read("alone") == "4 0,1\n"


# -- Steps -------------------------------------------------------------------------------------------------------------

SHOW_GPUS = "sh -c 'echo $CUDA_VISIBLE_DEVICES'"


@pytest.mark.parametrize(
    ("options", "body", "expected"),
    [
        ("-n 2 --gpus-per-task=1", f"srun {SHOW_GPUS}", "0 1"),
        ("--gpus=2 --ntasks-per-gpu=1", f"srun {SHOW_GPUS}", "0 1"),
        ("-n 2 --gres=gpu:2", f"srun {SHOW_GPUS}; srun -n1 --gres=none {SHOW_GPUS}", "-1 0,1 0,1"),
        ("--gres=gpu:2", f"unset CUDA_VISIBLE_DEVICES; srun {SHOW_GPUS}; srun --gres=none {SHOW_GPUS}", "-1 0,1"),
        ("--mincpus=2", "srun --ntasks-per-node=2 echo copy", "copy copy"),
        ("-n 2", "srun -n 1 --export=ALL,COLOUR=red sh -c 'echo $COLOUR'", "red"),
        ("-n 2", "srun -n 1 -c 2 sh -c 'echo $SLURM_CPUS_PER_TASK'", "2"),
        ("-n 2", "echo text > in; srun -n 1 --input=in cat; srun cat < in; srun -i 1 cat < in", "text text text text"),
        ("-n 2", "seq 99999 | srun sh -c 'test $SLURM_PROCID = 0 || wc -l'", "99999"),
        ("-n 2", "srun -o part%t sh -c 'echo $SLURM_PROCID'; paste -d, part0 part1", "0,1"),
        ("-n 2", "srun sh -c 'exit $((SLURM_PROCID * 3))'; echo $?; srun nosuch; echo $?", "2 3"),
        ("-n 2", "srun -K sh -c 'test $SLURM_PROCID = 0 && exit 3; exec sleep 600'; echo $?", "143"),
        ("", "srun -n 2 true; echo $?; srun -n 2 --overcommit echo copy", "1 copy copy"),
        ("", "cp /bin/echo here; srun here found; srun srun echo nested", "found nested"),
    ],
)
def test_srun_options_take_effect(user: SlurmUser, options: str, body: str, expected: str):
    assert sorted(user.job(options, body).split()) == expected.split()


def test_srun_steps_wait_for_free_cpus_and_get_dedicated_gpus(user: SlurmUser):
    """Each step waits until two steps have started, and fails if its GPU is in use."""
    step = """mkdir gpu$CUDA_VISIBLE_DEVICES && touch begun$SLURM_STEP_ID && until test -e begun1; do sleep 0.05; done
rmdir gpu$CUDA_VISIBLE_DEVICES && echo $SLURM_STEP_ID"""
    body = f"for n in 1 2 3 4 5 6; do srun --exclusive -n 1 --gres=gpu:1 sh -ec '{step}' & done; wait"
    assert sorted(user.job("-n 2 --gres=gpu:2", body).split()) == list("012345")


def test_step_holds_its_resources_until_srun_is_killed(user: SlurmUser):
    body = """srun sh -c 'echo $$ > pid; exec sleep 600' &
until test -s pid; do sleep 0.05; done
srun --immediate=1 echo early; srun --overlap echo beside
kill -KILL $!; srun echo after
while grep -qs sleeping /proc/$(cat pid)/status; do sleep 0.05; done"""
    assert user.job("", body).split() == ["beside", "after"]


def test_task_output_lines_are_not_interleaved(user: SlurmUser):
    task = "printf start$SLURM_PROCID; touch $SLURM_PROCID; until test -e 0 -a -e 1; do sleep 0.05; done; echo end"
    assert sorted(user.job("-n 2", f"srun sh -c '{task}'").split()) == ["start0end", "start1end"]


def test_step_waits_briefly_for_background_processes(user: SlurmUser):
    assert user.job("", "srun bash -c 'echo text > >(sleep 0.2; cat > late)'; cat late") == "text\n"


def test_job_fails_if_output_file_is_unwritable(user: SlurmUser):
    process = user.run("job=$(sbatch -W --parsable -o /proc/out --wrap true); echo $?; taskd logs $job 2>&1")
    assert process.stdout.startswith("1\ntaskd: /proc/out cannot be written")


def test_srun_outside_job_submits_job_and_waits(user: SlurmUser):
    process = user.run("echo text | srun -n 2 -l sh -c 'cat; echo wrong >&2; exit 7'")
    assert (process.returncode, sorted(process.stdout.splitlines())) == (7, ["0: text", "1: text"])
    assert "1: wrong" in process.stderr


def test_srun_outside_job_cancels_job_when_killed(user: SlurmUser):
    user.run(
        "srun -J ended sh -c 'touch begun; exec sleep 600' & until test -e begun; do sleep 0.05; done; kill $!; wait"
    )
    eventually(lambda: user.output_of("sacct -nP --name ended -o State") == "CANCELLED\n")


# -- Signals and requeueing --------------------------------------------------------------------------------------------


def test_scancel_signals_steps_script_or_both_exactly_once(user: SlurmUser):
    (user.directory / "task.py").write_text(
        "import signal\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN})\n"  # Real-time signals are never merged.
        "print('ready', flush=True)\n"
        "while signal.sigwait({signal.SIGRTMIN}):\n"
        "    print('task', flush=True)\n"
    )
    job = user.submit("", "trap 'echo script' RTMIN; srun python task.py & while :; do wait; done")
    expected = ["ready"]

    def has_all() -> bool:
        return sorted(user.read("out").split()) == sorted(expected)

    for option, receivers in (("", ["task"]), ("--batch", ["script"]), ("--full", ["script", "task"])):
        eventually(has_all)
        user.output_of(f"scancel {option} --signal=RTMIN {job}")
        expected += receivers
    eventually(has_all)
    user.run(f"scancel {job}; taskd wait {job}")
    assert has_all()
    assert f"JOB {job} ON " in user.read("err")


def test_self_requeued_job_reruns_regardless_of_exit_code(user: SlurmUser):
    body = """trap '' TERM
echo run ${SLURM_RESTART_COUNT:-0}
test "$SLURM_RESTART_COUNT" = 2 || { scontrol requeue $SLURM_JOB_ID; exit ${SLURM_RESTART_COUNT:-0}; }"""
    assert user.job("--open-mode=append -J again", body) == "run 0\nrun 1\nrun 2\n"
    assert user.output_of("sacct -nP --name again -o State,Restarts") == "COMPLETED|2\n"


def test_batch_script_can_requeue_itself_from_sigterm_trap_at_time_limit(user: SlurmUser):
    body = """test "$SLURM_RESTART_COUNT" && exit
trap 'scontrol requeue $SLURM_JOB_ID; echo saved; exit' TERM
sleep 600 & wait"""
    job = user.submit("-t 1 --open-mode=append", body)
    eventually(lambda: user.read("out"), 85)
    assert user.output_of(f"taskd wait {job} >/dev/null; sacct -nP -j {job} -o State,Restarts") == "COMPLETED|1\n"
    assert user.read("out") == "saved\n"
    assert "DUE TO TIME LIMIT" in user.read("err")


def test_scontrol_requeues_running_job_unless_no_requeue(user: SlurmUser):
    body = 'echo run $SLURM_RESTART_COUNT; test "$SLURM_RESTART_COUNT" || exec sleep 600'
    job = user.submit("--no-requeue", body)
    eventually(lambda: user.output_of(f"squeue -h -o %t -j {job}") == "R\n")
    assert "--no-requeue" in user.run(f"scontrol requeue {job}").stderr
    user.run(f"scancel {job}; taskd wait {job}; rm out")
    job = user.submit("", body)
    eventually(lambda: user.read("out"))
    user.output_of(f"scontrol requeue {job}; taskd wait {job}")
    assert user.read("out") == "run 1\n"
    assert "taskd retry" in user.run(f"scontrol requeue {job}").stderr


# -- MPI ---------------------------------------------------------------------------------------------------------------


def compile_mpi_program(user: SlurmUser, flavour: str) -> None:
    if shutil.which(f"mpicc.{flavour}") is None:
        pytest.skip(f"mpicc.{flavour} is not installed")
    (user.directory / "world.c").write_text(MPI_PROGRAM)
    user.output_of(f"mpicc.{flavour} -o world world.c")


@pytest.mark.parametrize(
    ("flavour", "launcher"),
    [("mpich", "srun"), ("mpich", "srun --mpi=pmi2"), ("mpich", "mpiexec.mpich"), ("openmpi", "mpirun.openmpi")],
)
def test_four_mpi_ranks_share_one_communicator(user: SlurmUser, flavour: str, launcher: str):
    compile_mpi_program(user, flavour)
    assert sorted(user.job("-n 4", f"{launcher} ./world").split()) == ONE_WORLD, user.read("err")


def test_srun_aborts_mpi_job_when_rank_exits_early(user: SlurmUser):
    compile_mpi_program(user, "mpich")
    assert user.job("-n 2", "srun ./world leave || echo failed") == "failed\n"


@pytest.mark.parametrize("command", ["./world", "sh -c 'exec ./world'"])
def test_srun_never_starts_duplicate_open_mpi_rank_0(user: SlurmUser, command: str):
    """Slurm without PMIx does start several copies of rank 0."""
    compile_mpi_program(user, "openmpi")
    assert user.job("-n 2", f"srun {command} || echo failed").split()[-1:] == ["failed"]
    assert "0/1" not in user.read("out")
    assert "mpirun" in user.read("err")


# -- Past differences from Slurm 22.05 ---------------------------------------------------------------------------------


def test_nested_job_inherits_array_index_but_not_resources(user: SlurmUser):
    body = """export SLURM_RUN_DIR=results
sbatch -QW -o child-%a --wrap 'echo $SLURM_ARRAY_TASK_ID $SLURM_RUN_DIR $SLURM_NTASKS $SLURM_MEM_PER_CPU'"""
    user.job("--array=7 -n 2 --mem-per-cpu=300", body)
    assert user.read("child-4294967294") == "7 results\n"


@pytest.mark.parametrize("option", ["--exact", "--exclusive"])
def test_srun_with_exact_or_exclusive_option_gets_one_cpu_per_task(user: SlurmUser, option: str):
    assert user.job("-n 1 -c 2", f"srun {option} -n 1 sh -c 'echo $SLURM_CPUS_ON_NODE'") == "1\n"


def test_slurmd_nodename_is_accepted_by_nodelist_option(user: SlurmUser):
    body = "srun -w $SLURMD_NODENAME sbatch -QW -w $SLURMD_NODENAME -o /dev/null --wrap true && echo $SLURMD_NODENAME"
    assert user.job("--input=none --cluster=any", body) == "worker1\n"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("-p gpu", "no GPU"),
        ("-p short-A100,long", "no GPU"),
        ("-p gpu --gpus=1", "would be accepted"),
        ("-p data100", "would be accepted"),
        ("--exclusive=user", "pass --exclusive for the whole machine"),
    ],
)
def test_sbatch_warns_about_gpu_partition_without_gpus_and_exclusive_user_option(
    user: SlurmUser, options: str, words: str
):
    assert words in user.output_of(f"sbatch --test-only {options} --wrap true 2>&1 | head -1")
