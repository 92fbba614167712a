"""Builds the supervisor's StartProcess message from a task spec, for both commands and Python functions."""

from collections.abc import Sequence

from taskd.core.tasks.spec import MILLI_PER_UNIT, NOTIFY, TaskSpec
from taskd.files.staging import FileTransfer
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import UMASK_DEFAULT, CommandLine, ProcessLimits, StartProcess, encode
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE
from taskd.worker.supervisor.shim.task_setup import cache_keys


def build_command_line(
    spec: TaskSpec,
    argv: Sequence[str],
    files: FileTransfer | None,
    context: WorkerContext,
    supervisor: SupervisorClient,
) -> CommandLine:
    """Describe what the shim runs for a task. Tasks with equal command lines can share a process."""
    is_same_user = context.runs_as_submitter or spec.owner == supervisor.user
    return CommandLine(
        argv=tuple(argv),
        environment={**spec.env, **spec.secrets},
        cwd=spec.cwd,
        submit_dir=spec.submit_dir,
        runs_as_submitter=is_same_user,
        needs_home=is_same_user and spec.type != NOTIFY and "HOME" not in spec.env,
        has_inputs=INPUTS_VARIABLE in spec.env,
        has_secret_path="PATH" in spec.secrets,
        umask=UMASK_DEFAULT if spec.umask is None else spec.umask,
        input=spec.input,
        files=files,
        has_terminal=spec.terminal,
        has_port=spec.port,
        software=spec.software,
        is_slurm_job=bool(spec.job_number),
    )


def start_message(
    name: str, spec: TaskSpec, line: CommandLine, input_fds: Sequence[int], context: WorkerContext
) -> StartProcess:
    """Build the supervisor request that starts a task's process. Raises OSError.

    `input_fds` holds the descriptors of the task's archives, followed by that of TASKD_INPUTS if `line.has_inputs`.
    They are only used to size the archives; the caller fills in the fields that describe passed descriptors.
    """
    archive_fds = input_fds[: len(input_fds) - line.has_inputs]
    return StartProcess(
        name=name,
        command=encode(line),
        limits=process_limits(spec.resources),
        user=spec.owner if context.runs_as_submitter else "",
        owner=spec.owner,
        origin=spec.origin,
        grace_s=spec.grace_s,
        cached=cache_keys(line.files, archive_fds) if line.files is not None else {},
    )


def process_limits(resources: dict[str, int]) -> ProcessLimits | None:
    """Convert a spec's resources, in milli-units, to process limits. Return None if they imply no limit."""
    memory = resources.get("memory")
    cpus = resources.get("cpus")
    pids = resources.get("pids")
    if not (memory or cpus or pids):
        return None
    return ProcessLimits(
        memory_bytes=memory // MILLI_PER_UNIT if memory else None,
        cpus=cpus / MILLI_PER_UNIT if cpus else None,
        processes=max(1, pids // MILLI_PER_UNIT) if pids else None,
    )
