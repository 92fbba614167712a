"""The job wrapper: a job's first process, which sets up the environment and output files and runs the script.

It remains the script's parent, sends the --signal warning, and propagates the script's exit status. It uses only the
standard library.
"""

import math
import os
import pwd
import re
import resource
import shlex
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NoReturn

from taskd.integrations.slurm.allocation import JobAllocation
from taskd.integrations.slurm.exec_wrapper import exit_with_status, spawn
from taskd.integrations.slurm.installation import write_commands
from taskd.integrations.slurm.job_input import ERROR_VARIABLE, INPUT_VARIABLE, OUTPUT_VARIABLE, JobInput
from taskd.integrations.slurm.output_files import OutputFiles, expand_pattern, without_inherited_array
from taskd.util.system import job_processes
from taskd.util.system.programs import exec_error_message, exit_code_for_exec_error

CLUSTER_NAME = "taskd"
SHARED_TMPDIR = "/tmp"  # noqa: S108 # only used to create a private subdirectory
LOG_TAIL_BYTES_MAX = 1 << 20  # How much of the tail of each output file is copied for `taskd logs`.
LIMIT_MARGIN_S = 5.0  # The worker's timer starts slightly before this process does.
# Tasks are not bound to CPUs. If mpirun bound its ranks, all jobs on a machine would share the first cores.
MPI_DEFAULTS = {"OMPI_MCA_hwloc_base_binding_policy": "none", "PRTE_MCA_hwloc_default_binding_policy": "none"}


def main(_: list[str]) -> NoReturn:
    """Run the job described on standard input."""
    with _private_tmpdir() as tmpdir:
        status = _run_job(tmpdir)
    exit_with_status(status)


@contextmanager
def _private_tmpdir() -> Iterator[str]:
    """Create a directory in /tmp that only the job's user can access, and remove it after the block.

    The task's own TMPDIR is only a fallback: containers cannot see it, and its path can be too long for
    `multiprocessing` sockets.
    """
    path = f"{SHARED_TMPDIR}/taskd-job-{os.urandom(6).hex()}"
    try:
        os.mkdir(path, 0o700)
    except OSError:
        yield os.environ["TMPDIR"]
        return
    try:
        yield path
    finally:
        try:
            os.rmdir(path)
        except OSError:
            from shutil import rmtree

            rmtree(path, ignore_errors=True)


def _run_job(tmpdir: str) -> int:
    """Read the job from standard input, prepare its directory, variables and streams, and run its script.

    Returns the script's exit code, or its negated signal number.
    """
    started_at = time.monotonic()
    job = JobInput.decode(sys.stdin.buffer.read())
    task_directory = os.environ["TASKD_TASK_DIR"]
    state_directory = job_processes.state_directory(task_directory)
    write_commands(f"{state_directory}/bin")
    allocation = JobAllocation.from_environment()
    allocation.save(state_directory)
    script = _write_script(job.script, state_directory)
    os.environ.update(_script_environment(job, allocation, f"{state_directory}/bin", tmpdir))

    # Streams are keyed by file descriptor: 0 is stdin, 1 is stdout, and 2 is stderr.
    paths = {1: _stream_path(OUTPUT_VARIABLE), 2: _stream_path(ERROR_VARIABLE)}
    output_files = OutputFiles(appends=job.appends)
    try:
        opened = {stream: output_files.open(path) if path else None for stream, path in paths.items()}
    except OSError as error:
        _fail(
            f"{error.filename} cannot be written by {_user_name()}, the job's user: {error.strerror}",
            status=1,
            error_file=2,
        )
    files = {stream: file for stream, file in opened.items() if file is not None}
    error_file = files.get(2, 2)
    source = _stream_path(INPUT_VARIABLE) or os.devnull
    try:
        files[0] = os.open(source, os.O_RDONLY)
    except OSError as error:
        _fail(f"cannot read the --input file: {source}: {error.strerror}", status=1, error_file=error_file)
    _set_limits(job.limits)
    try:
        pid = spawn([script, *job.arguments], [(os.POSIX_SPAWN_DUP2, file, stream) for stream, file in files.items()])
    except OSError as error:
        _fail(exec_error_message(error, script), exit_code_for_exec_error(error), error_file)

    job_processes.write_pid_file(task_directory, "script", [pid])
    status = _wait_for_script(pid, job, started_at, error_file)
    _copy_to_log({stream: path for stream, path in paths.items() if stream in files}, has_failed=status != 0)
    return status


def _write_script(text: str, directory: str) -> str:
    """Write the job script as an executable file, and return its path."""
    with open(f"{directory}/slurm_script", "x", encoding="utf-8", errors="surrogateescape", newline="") as file:
        os.fchmod(file.fileno(), 0o700)
        file.write(text)
    return file.name


def _script_environment(
    job: JobInput, allocation: JobAllocation, commands_directory: str, tmpdir: str
) -> dict[str, str]:
    """Return the script's environment variables.

    Later sources override earlier ones: the worker, a login shell if requested, the submitter, and finally the
    variables that describe this job and its node. The Slurm commands come first in PATH.
    """
    task_variables = {
        name: value for name, value in os.environ.items() if name.startswith(("SLURM_", "SLURMD_", "TASKD_"))
    }
    variables = MPI_DEFAULTS | dict(os.environ)
    if job.needs_login:
        from taskd.integrations.slurm.login import login_environment

        variables |= login_environment()
        variables.pop("TASKD_ACCESS", None)  # Commands inside a job talk to its own worker.
    variables |= job.environment
    if "TMPDIR" not in job.environment or not os.access(variables["TMPDIR"], os.W_OK):
        variables["TMPDIR"] = tmpdir
    variables["PATH"] = f"{commands_directory}:{variables.get('PATH', os.defpath)}"
    if re.match(r"#!.*bash.*[ \t](-[a-z]*l|--login)", job.script):
        variables["BASH_ENV"] = _write_bash_env(commands_directory, variables.get("BASH_ENV", ""))
    variables["PWD"] = os.environ["PWD"]
    return variables | task_variables | _node_variables(allocation)


def _write_bash_env(commands_directory: str, previous_bash_env: str) -> str:
    """Write a $BASH_ENV file that puts the Slurm commands back into PATH, and return its path.

    This is needed because Debian's /etc/profile resets PATH for `bash -l`. The file also restores and sources
    `previous_bash_env`.
    """
    with open(f"{commands_directory}/../bash_env", "x") as file:
        file.write(f"PATH={shlex.quote(commands_directory)}:$PATH\nexport BASH_ENV={shlex.quote(previous_bash_env)}\n")
        file.write('if [ -r "$BASH_ENV" ]; then . "$BASH_ENV"; fi\n')
    return file.name


def _node_variables(allocation: JobAllocation) -> dict[str, str]:
    """Return the variables that depend on where the job runs."""
    environ = os.environ
    host = allocation.host
    default_task_count = max(1, allocation.cpus // max(1, int(environ.get("SLURM_CPUS_PER_TASK", "1"))))
    variables = {
        "ENVIRONMENT": "BATCH",
        "HOSTNAME": host,
        "SLURM_NODELIST": host,
        "SLURM_JOB_NODELIST": host,
        "SLURM_TOPOLOGY_ADDR": host,
        "SLURM_TOPOLOGY_ADDR_PATTERN": "node",
        "SLURM_CLUSTER_NAME": CLUSTER_NAME,
        "SLURM_JOBID": environ["SLURM_JOB_ID"],
        "SLURM_JOB_USER": _user_name(),
        "SLURM_JOB_UID": str(os.getuid()),
        "SLURM_JOB_GID": str(os.getgid()),
        "SLURM_JOB_CPUS_PER_NODE": str(allocation.cpus),
        # Open MPI and MPICH read their slot count from this variable.
        "SLURM_TASKS_PER_NODE": environ.get("SLURM_NTASKS_PER_NODE")
        or environ.get("SLURM_NTASKS", str(default_task_count)),
        "SLURM_JOB_NUM_NODES": "1",
        "SLURM_NNODES": "1",
        "SLURM_NODEID": "0",
        "SLURM_PROCID": "0",
        "SLURM_LOCALID": "0",
        "SLURM_GTIDS": "0",
        "SLURM_PRIO_PROCESS": "0",
        "SLURM_TASK_PID": str(os.getpid()),
    }
    if "TASKD_INDEX" in environ:
        variables["SLURM_ARRAY_TASK_ID"] = environ["TASKD_INDEX"]
    if allocation.gpus:
        variables["SLURM_JOB_GPUS"] = ",".join(allocation.gpus)
        variables["GPU_DEVICE_ORDINAL"] = ",".join(allocation.gpus)
        variables["SLURM_GPUS_ON_NODE"] = str(len(allocation.gpus))
    return variables


def _user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def _stream_path(variable: str) -> str:
    """Return a standard stream's path by expanding the pattern (such as slurm-%j.out) in this environment variable.

    Returns "" for an srun job, whose output goes to its submitter.
    """
    return expand_pattern(os.environ.get(variable, ""), without_inherited_array(os.environ))


def _set_limits(soft_limits: Mapping[str, int]) -> None:
    """Apply the submitter's soft limits, capped at this machine's hard limits."""
    for name, soft_limit in soft_limits.items():
        kind = vars(resource)[f"RLIMIT_{name}"]
        _, hard_limit = resource.getrlimit(kind)
        finite = [limit for limit in (soft_limit, hard_limit) if limit != resource.RLIM_INFINITY]
        resource.setrlimit(kind, (min(finite, default=resource.RLIM_INFINITY), hard_limit))


def _fail(message: str, status: int, error_file: int) -> NoReturn:
    """Write an error to the job's error file and to this process's stderr, and exit with `status`."""
    for file in {error_file, 2}:
        os.write(file, os.fsencode(f"taskd: {message}\n"))
    sys.exit(status)


def _wait_for_script(pid: int, job: JobInput, started_at: float, error_file: int) -> int:
    """Wait for the script to exit, and return its exit code or negated signal number.

    Meanwhile, send the --signal warning when it is due, and record a SIGTERM from the worker as a cancellation. Signals
    are awaited instead of handled, because `spawn` blocked them all.
    """
    limit_at = started_at + job.time_limit_s if job.time_limit_s else math.inf
    warn_at = limit_at - job.signal_before_s if job.signal else math.inf
    awaited = {signal.SIGCHLD, signal.SIGTERM}
    while True:
        if warn_at == math.inf:
            event: signal.struct_siginfo | None = signal.sigwaitinfo(awaited)
        else:
            event = signal.sigtimedwait(awaited, max(0.0, warn_at - time.monotonic()))
        if event is None:  # The warning is due.
            warn_at = math.inf
            target: job_processes.Target = "script" if job.signals_script else "steps"
            job_processes.send_signal(os.environ["TASKD_TASK_DIR"], target, job.signal)
        elif event.si_signo == signal.SIGTERM:
            if event.si_pid == os.getppid():
                with suppress(OSError):
                    os.mknod(job_processes.termination_marker(os.environ["TASKD_TASK_DIR"]))
                _report_cancellation(error_file, is_timeout=time.monotonic() > limit_at - LIMIT_MARGIN_S)
        elif (exit_code := _reap_script(pid)) is not None:
            return exit_code


def _reap_script(pid: int) -> int | None:
    """After SIGCHLD, return the script's exit code or negated signal number, or None if it has not exited."""
    changed_pid, status = os.waitpid(pid, os.WNOHANG)
    if changed_pid == 0:
        return None
    if not os.WIFSTOPPED(status):
        return os.waitstatus_to_exitcode(status)
    # A stop is reported only if the script made this process its tracer. Let it continue.
    from taskd.util.system import linux  # Imported lazily: ctypes would slow down every job's startup.

    linux.stop_tracing(changed_pid, status)
    return None


def _report_cancellation(error_file: int, *, is_timeout: bool) -> None:
    """Write Slurm's cancellation line, which users and tools search for in the output of a job that stopped early."""
    job = f"JOB {os.environ['SLURM_JOB_ID']} ON {os.environ['SLURMD_NODENAME']}"
    cause = " DUE TO TIME LIMIT" if is_timeout else ""
    line = f"slurmstepd: error: *** {job} CANCELLED AT {time.strftime('%Y-%m-%dT%H:%M:%S')}{cause} ***\n"
    with suppress(OSError):
        os.write(error_file, line.encode())


def _copy_to_log(paths: Mapping[int, str], *, has_failed: bool) -> None:
    """Copy the tails of the output files to this process's streams, where `taskd logs` finds them."""
    streams = {path: stream for stream, path in paths.items()}
    if len(streams) < len(paths):  # Both streams share one file. The failure reason is taken from stderr.
        streams[paths[1]] = 2 if has_failed else 1
    for path, stream in streams.items():
        if os.path.isfile(path):
            with suppress(OSError), open(path, "rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - LOG_TAIL_BYTES_MAX))
                os.write(stream, file.read(LOG_TAIL_BYTES_MAX))
