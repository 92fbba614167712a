"""Formatters for the job columns of squeue, sacct and scontrol, one function per column."""

import os
import pwd
import time

from taskd.client.arrays import short_id
from taskd.integrations.slurm import values
from taskd.integrations.slurm.dependencies import PREFIXES
from taskd.integrations.slurm.job_input import ERROR_VARIABLE, INPUT_VARIABLE, OUTPUT_VARIABLE
from taskd.integrations.slurm.jobs import PENDING, Job
from taskd.integrations.slurm.output_files import expand_pattern

NULL = "(null)"
NOT_AVAILABLE = "N/A"
# Maps `taskd explain` reasons to Slurm's. Reasons without a Slurm equivalent are shown unchanged.
_WAIT_REASONS = {
    "": "None",
    "Starting": "None",
    "Assigned": "None",
    "Share": "Priority",
    "WorkerReserved": "Priority",
    "Memory": "Resources",
    "Deliveries": "Resources",
    "Preemption": "Resources",
    "UserMax": "QOSResourceLimit",
    "Reservation": "Resources",
    "Backoff": "BeginTime",
    "Limit": "Dependency",  # Only --dependency=singleton gives a job a limit.
    "ArrayTasks": "JobArrayTaskLimit",
    "WorkerClosed": "ReqNodeNotAvail",
    "CannotStart": "ReqNodeNotAvail",
    "Setup": "None",
}
# Keyed by state code. PSI/J fails on reasons that it does not recognize, such as Slurm's OutOfMemory.
_END_REASONS = {
    "F": "NonZeroExitCode",
    "OOM": "NonZeroExitCode",
    "TO": "TimeLimit",
    "DL": "TimeLimit",
    "NF": "NodeDown",
    "PR": "NodeDown",
}


# -- Identity ----------------------------------------------------------------------------------------------------------


def job_id(job: Job) -> str:
    """Format the job ID, such as 100000420, 100000420_7 or 100000420_[8-300%20]."""
    if job.array_number is None:
        return str(job.number)
    index = array_index(job)
    return f"{job.array_number}_{index}" if index.isdecimal() else f"{job.array_number}_[{index}]"


def number(job: Job) -> str:
    """Format the plain job number, without an array index (sacct's JobIDRaw)."""
    return str(job.number)


def array_number(job: Job) -> str:
    """Return the number of the job's array, or its own number if it is not part of an array."""
    return str(job.array_number or job.number)


def array_index(job: Job) -> str:
    """Format an array task's index, or the indexes of pending tasks and their limit, such as 8-300%20."""
    limit = f"%{job.max_concurrent}" if job.max_concurrent else ""
    return values.format_ranges(job.indexes) + limit if job.indexes else NOT_AVAILABLE


def name(job: Job) -> str:
    return job.name


def user(job: Job) -> str:
    return job.owner


def user_id(job: Job) -> str:
    try:
        return str(pwd.getpwnam(job.owner).pw_uid)
    except KeyError:
        return NOT_AVAILABLE


def account(job: Job) -> str:
    return job.labels.get("account", "")


def partition(job: Job) -> str:
    return job.queue


def cluster(job: Job) -> str:
    return "taskd"


def qos(job: Job) -> str:
    return job.qos


def comment(job: Job) -> str:
    return job.env.get("SLURM_JOB_COMMENT", "")


def priority(job: Job) -> str:
    return str(job.priority)


# -- State -------------------------------------------------------------------------------------------------------------


def state(job: Job) -> str:
    return job.slurm_state.name


def state_code(job: Job) -> str:
    return job.slurm_state.code


def reason(job: Job) -> str:
    """Return Slurm's one-word reason why the job is pending or failed."""
    if job.slurm_state is PENDING:
        return _WAIT_REASONS.get(job.wait_reason, job.wait_reason)
    if job.outcome == "spawn_failed":
        return "JobLaunchFailure"
    is_cancelled_by_taskd = job.state == "cancelled" and job.reason and not job.cancelled_by
    if is_cancelled_by_taskd and not job.attempt and "SLURM_JOB_DEPENDENCY" in job.env:
        return "DependencyNeverSatisfied"
    return _END_REASONS.get(state_code(job), "None")


def reason_text(job: Job) -> str:
    """Return taskd's message on why the job finished. For a failed script, this is its last line of stderr."""
    return job.reason


def exit_code(job: Job) -> str:
    return f"{job.exit_code or 0}:{job.signal or 0}"


def restarts(job: Job) -> str:
    return str(job.restarts)


def dependency(job: Job) -> str:
    """Format the job's dependencies, using short task IDs."""
    kinds = {prefix.rstrip(":"): kind for kind, prefix in PREFIXES.items()}
    parts = (text.rpartition(":") for text in job.after)
    return ",".join(f"{kinds[prefix]}:{short_id(task_id)}" for prefix, _, task_id in parts) or NULL


# -- Placement ---------------------------------------------------------------------------------------------------------


def node_list(job: Job) -> str:
    return "" if job.slurm_state is PENDING else job.worker_name or ""


def assigned_nodes(job: Job) -> str:
    return node_list(job) or "None assigned"


def batch_host(job: Job) -> str:
    return node_list(job) or "n/a"


def nodes_or_reason(job: Job) -> str:
    return node_list(job) or f"({reason(job)})"


def node_count(job: Job) -> str:
    """Always 1, because a job runs on one node."""
    return "1"


def features(job: Job) -> str:
    """Format the job's --constraint in Slurm syntax, such as `ssd&(a100|h100)`, omitting constraints added by taskd."""
    labels = [text for text in job.constraints if " " not in text]  # excludes `node in ...` from --nodelist
    clauses = [text for text in labels if not text.startswith(("software.", "files"))]
    if len(clauses) > 1:
        clauses = [f"({clause})" if "|" in clause else clause for clause in clauses]
    return "&".join(clauses) or NULL


def work_directory(job: Job) -> str:
    return job.directory


def command(job: Job) -> str:
    return job.command


def standard_input(job: Job) -> str:
    return _stream_file(job, INPUT_VARIABLE)


def standard_output(job: Job) -> str:
    return _stream_file(job, OUTPUT_VARIABLE)


def standard_error(job: Job) -> str:
    return _stream_file(job, ERROR_VARIABLE)


def _stream_file(job: Job, variable: str) -> str:
    """Return the path of a standard stream's file, from the pattern in the job's `variable`, or "" if it is unset."""
    if variable not in job.env:
        return ""
    variables = job.env | {"SLURM_JOB_ID": number(job), "SLURM_JOB_USER": job.owner}
    if job.array_number is not None:
        variables |= {"SLURM_ARRAY_JOB_ID": array_number(job), "SLURM_ARRAY_TASK_ID": array_index(job)}
    if job.worker_name:
        variables["SLURMD_NODENAME"] = job.worker_name
    return os.path.join(job.directory, expand_pattern(job.env[variable], variables))


# -- Resources ---------------------------------------------------------------------------------------------------------


def cpus(job: Job) -> str:
    return f"{job.resources.get('cpus', 1):.0f}"


def tasks(job: Job) -> str:
    return job.env.get("SLURM_NTASKS", "1")


def cpus_per_task(job: Job) -> str:
    return job.env.get("SLURM_CPUS_PER_TASK", "1")


def memory(job: Job) -> str:
    return values.format_size(job.resources.get("memory", 0))


def gres(job: Job) -> str:
    """Format the job's generic resources, such as `gres:gpu:2`."""
    return ",".join(f"gres:{kind}:{amount}" for kind, amount in _generic_resources(job).items()) or NOT_AVAILABLE


def tres(job: Job) -> str:
    """Format all of the job's resources, such as `cpu=4,mem=8G,node=1,gres/gpu=1`."""
    generic = (f"gres/{kind}={amount}" for kind, amount in _generic_resources(job).items())
    return ",".join([f"cpu={cpus(job)}", f"mem={memory(job)}", "node=1", *generic])


def _generic_resources(job: Job) -> dict[str, int]:
    """Return the amounts of all resources except CPUs and memory, keyed by Slurm name."""
    amounts = {kind: round(amount) for kind, amount in job.resources.items() if kind not in ("cpus", "memory")}
    return {"gpu" if kind == "gpus" else kind: amount for kind, amount in amounts.items()}


def over_subscribe(job: Job) -> str:
    """Return Slurm's value for whether other jobs may share the job's node."""
    return "NO" if job.exclusive else "OK"


def memory_peak(job: Job) -> str:
    return f"{job.memory_peak_bytes >> 10}K" if job.memory_peak_bytes else ""


def cpu_used(job: Job) -> str:
    return values.format_duration(job.cpu_s)


def cpu_reserved(job: Job) -> str:
    """Format sacct's CPUTime: the elapsed time multiplied by the allocated CPUs."""
    return values.format_duration(int(cpu_reserved_seconds(job)))


def cpu_reserved_seconds(job: Job) -> str:
    return str(elapsed_s(job) * int(cpus(job)))


# -- Times -------------------------------------------------------------------------------------------------------------


def submit_time(job: Job) -> str:
    return values.format_time(job.submitted)


def eligible_time(job: Job) -> str:
    """Format the earliest time the job may start: its --begin time, or else its submission time."""
    return values.format_time(job.not_before or job.submitted)


def start_time(job: Job) -> str:
    return values.format_time(job.started)


def end_time(job: Job) -> str:
    return values.format_time(job.finished)


def expected_start(job: Job) -> str:
    """Format the job's start time, or else its --begin time. taskd does not predict start times."""
    return values.format_time(job.started or job.not_before, NOT_AVAILABLE)


def expected_end(job: Job) -> str:
    """Format the job's finish time, or else the time when it will reach its time limit."""
    limit_utc = job.started + job.timeout if job.started and job.timeout else None
    return values.format_time(job.finished or limit_utc, NOT_AVAILABLE)


def elapsed_s(job: Job) -> int:
    """Return the job's run time so far in whole seconds, or 0 if it has not started."""
    return max(0, int((job.finished or time.time()) - job.started)) if job.started else 0


def elapsed_seconds(job: Job) -> str:
    return str(elapsed_s(job))


def elapsed(job: Job) -> str:
    return values.format_duration(elapsed_s(job))


def elapsed_short(job: Job) -> str:
    return values.format_duration(elapsed_s(job), is_short=True)


def time_limit(job: Job) -> str:
    return values.format_duration(job.timeout) if job.timeout else "UNLIMITED"


def time_limit_short(job: Job) -> str:
    return values.format_duration(job.timeout, is_short=True) if job.timeout else "UNLIMITED"


def time_limit_minutes(job: Job) -> str:
    return str(int(job.timeout) // 60) if job.timeout else "UNLIMITED"


def time_left(job: Job) -> str:
    return values.format_duration(job.timeout - elapsed_s(job), is_short=True) if job.timeout else "UNLIMITED"


def blank(job: Job) -> str:
    """Placeholder for columns that taskd does not support (such as reservations) or does not measure."""
    return ""
