"""srun inside a job: plans a step's resources, waits until they are free, and prepares its tasks.

As in Slurm, a step is one srun call, and its tasks are the instances of the program that it starts.
"""

import errno
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import NamedTuple

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import mpi
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.allocation import GPU_VARIABLES, JobAllocation, StepDemand, StepShare, acquire
from taskd.integrations.slurm.environment import parse_export
from taskd.integrations.slurm.gres import GpuBinding
from taskd.integrations.slurm.parser import OptionValues, read_variables
from taskd.integrations.slurm.resources import GPU_OPTIONS, gpu_count, requested_resources
from taskd.integrations.slurm.step_tasks import StepTasks
from taskd.util.system import job_processes
from taskd.util.system.programs import find_program, shell_exit_code

NO_GPU = "-1"  # An index that matches no GPU.
_EXACT_CPU_OPTIONS = (opt.CPUS_PER_TASK, opt.EXACT, opt.EXCLUSIVE)  # Without -c, each task of such a step has one CPU.
# Tasks get these variables regardless of --export.
_ALWAYS_EXPORTED = ("SLURM", "TASKD_", "TMPDIR", "CUDA_DEVICE_ORDER", *GPU_VARIABLES)


class StepPlan(NamedTuple):
    """The resources that a step needs. `gpus` is None if unspecified; the step then shares all of the job's GPUs."""

    tasks: int
    cpus: int
    gpus: int | None
    memory_bytes: int
    binding: GpuBinding


def run_step(cli_options: OptionValues, command: Sequence[str]) -> int:
    """Run the tasks of a step, and return the highest exit code. Raises InvalidRequest."""
    directory = job_processes.state_directory(os.environ["TASKD_TASK_DIR"])
    allocation = JobAllocation.load(directory)
    options = with_defaults(cli_options, os.environ)
    plan = plan_step(options, allocation, os.environ)
    if working_directory := options.get(opt.CHDIR):
        os.chdir(working_directory)
        os.environ["PWD"] = os.getcwd()
    # Unlike a shell, srun also finds a program in the working directory.
    program = find_program(command[0], os.environ.get("PATH", os.defpath) + ":.")
    if program is None or not os.path.exists(program):
        print(f"srun: error: {command[0]}: No such file or directory: check PATH, or specify a path", file=sys.stderr)
        return errno.ENOENT
    if plan.tasks > 1:
        mpi.check_program(options.text(opt.MPI), [program, *command[1:]], plan.tasks)

    # A step nested in another step's task would deadlock waiting for its parent's CPUs.
    overlaps = bool(options.get(opt.OVERLAP)) or "SLURM_STEP_ID" in os.environ
    demand = StepDemand() if overlaps else StepDemand(plan.cpus, plan.gpus or 0, plan.memory_bytes)
    share = _wait_for_share(directory, allocation, demand, options)
    environments = _task_environments(options, plan, share, allocation)

    if options.get(opt.PTY):
        return _run_with_terminal(program, command, environments)
    code = StepTasks(options, program, command, environments, allocation).run()
    # A single task is allowed to run, because it may not use MPI at all. Its output does not pass through srun.
    if code and plan.tasks == 1 and mpi.needs_pmix(program):
        print("srun: this is an Open MPI program. If MPI failed, start it with mpirun instead", file=sys.stderr)
    return code


def _task_environments(
    options: OptionValues, plan: StepPlan, share: StepShare, allocation: JobAllocation
) -> list[dict[str, str]]:
    """Return the environment of each task in a step, including its rank and GPUs."""
    # A step without dedicated GPUs shares the visible ones: as many as it requests, or all.
    gpus = share.gpus or _visible_gpus(allocation)[: plan.gpus]
    step_variables = _step_variables(options, plan, share, allocation)
    environments = [
        step_variables | {"SLURM_PROCID": str(task), "SLURM_LOCALID": str(task)} for task in range(plan.tasks)
    ]
    if allocation.gpus:
        for task, environment in enumerate(environments):
            environment.update(_gpu_variables(allocation, gpus, plan.binding.devices_for_task(task, gpus)))
    return environments


def _run_with_terminal(program: str, command: Sequence[str], environments: list[dict[str, str]]) -> int:
    """Run the tasks for --pty: task 0 gets this terminal, and the others get no input or output.

    As in Slurm, the step finishes when task 0 exits. Returns that task's exit code.
    """
    from subprocess import DEVNULL, Popen

    for signal_number in (signal.SIGINT, signal.SIGQUIT):  # These keys are meant for the task.
        signal.signal(signal_number, lambda signal_number, frame: None)
    first = Popen(command, executable=program, env=environments[0])
    others = [
        Popen(
            command, executable=program, env=variables, stdin=DEVNULL, stdout=DEVNULL, stderr=DEVNULL, process_group=0
        )
        for variables in environments[1:]
    ]
    status = first.wait()
    for other in others:
        other.kill()
        other.wait()
    return shell_exit_code(status)


def with_defaults(cli_options: OptionValues, environ: Mapping[str, str]) -> OptionValues:
    """Return the command-line options, with defaults taken from the job's environment."""
    options = read_variables(opt.SRUN_VARIABLES_INSIDE_JOB, environ, cli_options)
    options.update(cli_options, [[*GPU_OPTIONS, opt.NTASKS_PER_GPU], [opt.CPUS_PER_TASK, opt.CPUS_PER_GPU]])
    tasks = options.get(opt.NTASKS) or 0
    if 0 < (cli_options.get(opt.NTASKS_PER_NODE) or 0) < tasks:
        advice = f"For fewer tasks, pass --ntasks={cli_options.text(opt.NTASKS_PER_NODE)}"
        print(
            f"srun: warning: --ntasks-per-node is ignored, because the step has {tasks} tasks. {advice}",
            file=sys.stderr,
        )
    return options


def plan_step(options: OptionValues, allocation: JobAllocation, environ: Mapping[str, str]) -> StepPlan:
    """Compute a step's tasks, CPUs, GPUs and memory. Raises InvalidRequest if the job cannot provide them."""
    resources = requested_resources(options)
    tasks = resources.tasks or 1
    cpus = resources.cpus
    if not any(option in options for option in _EXACT_CPU_OPTIONS):
        # Each task then gets the job's CPUs per task, if there are enough.
        job_cpus_per_task = environ.get("SLURM_CPUS_PER_TASK", "")
        cpus = max(cpus, min(allocation.cpus, tasks * (int(job_cpus_per_task) if job_cpus_per_task.isdecimal() else 1)))
    if options.get(opt.OVERCOMMIT):
        cpus = min(cpus, allocation.cpus)
    specifies_gpus = any(option in options for option in (*GPU_OPTIONS, opt.NTASKS_PER_GPU))
    memory_bytes = resources.memory_bytes if allocation.memory_bytes else 0
    plan = StepPlan(tasks, cpus, resources.gpus if specifies_gpus else None, memory_bytes, _gpu_binding(options))
    if problem := _insufficient_resources_error(plan, allocation) or _host_mismatch_error(
        options, allocation.host, environ
    ):
        raise InvalidRequest(f"Unable to create step for job {environ['SLURM_JOB_ID']}: {problem}")
    return plan


def _gpu_binding(options: OptionValues) -> GpuBinding:
    """Return how to divide the step's GPUs among its tasks: by --gpu-bind, as other options imply, or not at all."""
    if (binding := options.get(opt.GPU_BIND)) is not None:
        return binding
    if per_task := gpu_count(options, opt.GPUS_PER_TASK):
        return GpuBinding("per_task", [per_task])
    if per_gpu := options.get(opt.NTASKS_PER_GPU):
        return GpuBinding("single", [per_gpu])
    return GpuBinding()


def _insufficient_resources_error(plan: StepPlan, allocation: JobAllocation) -> str:
    """Return an error message if the step needs more CPUs, GPUs or memory than the job has, else ""."""
    if plan.cpus > allocation.cpus:
        return (
            f"More processors requested than permitted. The step needs {plan.cpus} CPUs, "
            f"but the job has {allocation.cpus}: raise --ntasks or --cpus-per-task for the job, or add --overcommit"
        )
    if (plan.gpus or 0) > len(allocation.gpus):
        return f"the step needs {plan.gpus} GPUs, but the job has {len(allocation.gpus)}: raise --gpus for the job"
    if plan.memory_bytes > allocation.memory_bytes:
        return f"the step needs more memory than the job's {allocation.memory_bytes >> 20} MiB: raise --mem for the job"
    gpus = len(allocation.gpus) if plan.gpus is None else plan.gpus
    if plan.binding.kind == "map_gpu" and 0 < gpus <= max(plan.binding.numbers[: plan.tasks]):
        return f"--gpu-bind specifies a GPU that the step does not have: use indexes from 0 to {gpus - 1}"
    return ""


def _host_mismatch_error(options: OptionValues, host: str, environ: Mapping[str, str]) -> str:
    """Return an error message if the step's options exclude the job's node, else ""."""
    names = {host, environ.get("SLURMD_NODENAME", host)}
    requested = options.get(opt.NODELIST) or names
    excluded = options.get(opt.EXCLUDE) or ()
    if names.isdisjoint(requested) or names.intersection(excluded):
        return f"the job runs only on {host}: remove --nodelist and --exclude from srun"
    return ""


def _wait_for_share(directory: str, allocation: JobAllocation, demand: StepDemand, options: OptionValues) -> StepShare:
    """Wait until enough of the job's resources are free, and acquire them.

    Raises InvalidRequest if that takes longer than --immediate allows.
    """

    def on_wait() -> None:
        if not options.get(opt.QUIET):
            print("srun: waiting for other steps of this job to finish", file=sys.stderr, flush=True)

    def on_timeout(signal_number: int, frame: FrameType | None) -> None:
        """Handle the SIGALRM that ends the wait when the --immediate timeout expires."""
        raise InvalidRequest("other steps are using the job's resources: remove --immediate, or add --overlap")

    # The --signal warning is meant for running tasks, and must not kill a waiting step.
    for signal_number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signal_number, lambda signal_number, frame: None)
    signal.signal(signal.SIGALRM, on_timeout)
    signal.alarm(options.get(opt.IMMEDIATE) or 0)  # 0: no alarm
    share = acquire(directory, allocation, demand, on_wait)
    signal.alarm(0)
    return share


def _visible_gpus(allocation: JobAllocation) -> list[str]:
    """Return the job's GPUs, or the enclosing task's if srun runs inside a step."""
    step_gpus = os.environ.get("SLURM_STEP_GPUS")
    return step_gpus.split(",") if step_gpus else allocation.gpus


def _step_variables(
    options: OptionValues, plan: StepPlan, share: StepShare, allocation: JobAllocation
) -> dict[str, str]:
    """Return the environment shared by a step's tasks: the --export variables and the step's SLURM_* variables."""
    environ = os.environ
    export = parse_export(options.text(opt.EXPORT), environ)
    variables = {name: value for name, value in environ.items() if export.is_all or name.startswith(_ALWAYS_EXPORTED)}
    variables |= export.variables
    variables |= {
        "SLURM_STEP_ID": str(share.number),
        "SLURM_STEPID": str(share.number),
        "SLURM_STEP_NODELIST": allocation.host,
        "SLURM_STEP_NUM_NODES": "1",
        "SLURM_STEP_NUM_TASKS": str(plan.tasks),
        "SLURM_STEP_TASKS_PER_NODE": str(plan.tasks),
        "SLURM_GTIDS": ",".join(map(str, range(plan.tasks))),
        "SLURM_LAUNCH_NODE_IPADDR": "127.0.0.1",
        "SLURM_SRUN_COMM_HOST": "127.0.0.1",
    }
    if not options.get(opt.PRESERVE_ENV):
        variables |= dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_TASKS_PER_NODE"), str(plan.tasks))
    if opt.CPUS_PER_TASK in options:
        variables["SLURM_CPUS_PER_TASK"] = options.text(opt.CPUS_PER_TASK)
    if any(option in options for option in _EXACT_CPU_OPTIONS):
        variables["SLURM_CPUS_ON_NODE"] = str(plan.cpus)
    if plan.tasks <= (options.get(opt.NTASKS_PER_NODE) or 0):
        variables["SLURM_NTASKS_PER_NODE"] = options.text(opt.NTASKS_PER_NODE)
    if opt.JOB_NAME in options:
        variables["SLURM_JOB_NAME"] = options.text(opt.JOB_NAME)
    return variables


def _gpu_variables(allocation: JobAllocation, step_gpus: Sequence[str], task_gpus: Sequence[str]) -> dict[str, str]:
    """Return the variables that restrict a task to `task_gpus`, a subset of its step's GPUs.

    A variable such as CUDA_VISIBLE_DEVICES is set only if the job started with it or the script has since set it.
    """
    visible = ",".join(task_gpus)
    script_variables = (name for name in (*GPU_VARIABLES, "GPU_DEVICE_ORDINAL") if name in os.environ)
    variables = dict.fromkeys((*allocation.gpu_variables, *script_variables), visible or NO_GPU)
    return variables | {"SLURM_STEP_GPUS": visible, "SLURM_GPUS_ON_NODE": str(len(step_gpus))}
