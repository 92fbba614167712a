"""From the spec of a task to the message that starts its process. Commands and functions both go this way."""

from __future__ import annotations

from collections.abc import Sequence

from taskd.core.tasks.spec import TaskSpec
from taskd.files.staging import FileTransfer
from taskd.runner.base import WorkerContext
from taskd.runner.supervisor_client import SupervisorClient
from taskd.supervisor.messages import UMASK_DEFAULT, CommandLine, ProcessLimits, StartProcess, encode
from taskd.supervisor.task_setup import cache_keys

NOWHERE = ("", 0)  # A directory that no machine has.


def command_line(
    spec: TaskSpec,
    argv: Sequence[str],
    files: FileTransfer | None,
    context: WorkerContext,
    supervisor: SupervisorClient,
) -> CommandLine:
    """What the shim runs for a task. Two tasks with equal values can share a process."""
    # Another user might not be able to write in the submitter's directory.
    is_same_user = context.runs_as_submitter or spec.owner == supervisor.user
    return CommandLine(
        argv=tuple(argv),
        environment={**spec.env, **spec.secrets},
        cwd=spec.cwd,
        submit_dir=spec.submit_dir if spec.submit_dir is None or is_same_user else NOWHERE,
        has_secret_path="PATH" in spec.secrets,
        umask=UMASK_DEFAULT if spec.umask is None else spec.umask,
        input=spec.input,
        files=files,
        has_terminal=spec.terminal,
        has_port=spec.port,
        software=spec.software,
    )


def start_message(
    name: str, spec: TaskSpec, line: CommandLine, stored: Sequence[int], context: WorkerContext
) -> StartProcess:
    """The message, without its fields about open files. `stored` are those of `line.files`. Raises OSError."""
    return StartProcess(
        name=name,
        command=encode(line),
        limits=limits(spec.resources),
        user=spec.owner if context.runs_as_submitter else "",
        owner=spec.owner,
        origin=spec.origin,
        cached=cache_keys(line.files, stored) if line.files is not None else {},
    )


def limits(resources: dict[str, int]) -> ProcessLimits | None:
    """The limits for a spec's resources, which are in thousandths. None if the resources imply no limit."""
    memory = resources.get("memory")
    cpus = resources.get("cpus")
    pids = resources.get("pids")
    if not (memory or cpus or pids):
        return None
    return ProcessLimits(
        memory // 1000 if memory else None, cpus / 1000 if cpus else None, max(1, pids // 1000) if pids else None
    )
