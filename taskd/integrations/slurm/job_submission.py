"""Builds a task from a job script and its options, and submits it. Shared by sbatch and srun."""

import json
import os
import re
import resource
import sys
import time
import zlib
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from taskd.client import endpoints
from taskd.client.directory import current_directory, current_umask
from taskd.client.errors import ApiError
from taskd.client.ids import new_id
from taskd.client.request import HttpRequest, Json
from taskd.client.transport import Transport
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import environment, values
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.job_input import JobInput
from taskd.integrations.slurm.parser import OptionValues
from taskd.integrations.slurm.resources import ResourceRequest, requested_resources
from taskd.integrations.slurm.table import printable
from taskd.util.formats.limits import ARRAY_CONCURRENCY_MAX, DEPENDENCIES_MAX, PRIORITY_MAX
from taskd.util.system.running_task import parent_field

GRACE_S = 30  # Time between SIGTERM and SIGKILL, like Slurm's KillWait.
# Larger input is uploaded as a file, because every array task stores a copy of inline input.
INLINE_BYTES_MAX = 32 << 10
# Hosts that fit into one constraint, which has at most 64 values and 255 characters.
HOSTS_MAX = 64
HOSTS_CHARS_MAX = 240
NOT_AS_SUBMITTER_WARNING = (
    "the job will not see this directory, and its files will not appear here, because no worker runs it as you. "
    "To share it, see docs/how-to/slurm-scripts.md"
)
# Common names of GPU partitions: generic terms, and NVIDIA and AMD models and architectures.
_GPU_PARTITION = re.compile(
    r"gpu|cuda|dgx|[rg]tx|tesla|titan|pascal|volta|turing|ampere|hopper|(?<![a-z])([ahpv][12]00|[al]40|mi[1-3]\d\d)",
    re.IGNORECASE,
)


def build_task(options: OptionValues, name: str, argv: Sequence[str]) -> Json:
    """Build the API submission, without its input. `argv` is for display only. Raises InvalidRequest."""
    resources = requested_resources(options)
    _check_single_node(options)
    queue = options.text(opt.PARTITION).partition(",")[0] or "default"
    priority = (options.get(opt.PRIORITY) or 0) - (options.get(opt.NICE) or 0)
    task = {
        "name": name,
        "argv": [os.fsencode(argument).decode(errors="replace") for argument in argv],
        "software": "slurm-job",
        "queue": queue,
        "priority": max(-PRIORITY_MAX, min(priority, PRIORITY_MAX)),
        "labels": {"slurm": "job"},
        "env": environment.variables_from_options(options, resources)
        | {"SLURM_JOB_NAME": name, "SLURM_JOB_PARTITION": queue},
        "submit_dir": current_directory(is_required=True),
        "umask": current_umask(),
        "cpus": _reserved_cpus(options, resources),
        "gpus": resources.gpus,
        "memory": _reserved_memory_bytes(options, resources),
        "resources": resources.others,
        "exclusive": opt.EXCLUSIVE in options,
        "constraints": [*(options.get(opt.CONSTRAINT) or ()), *resources.models, *_host_constraints(options)],
        "timeout": options.get(opt.TIME) or 0,
        "grace": GRACE_S,
        "on_lost": "fail" if options.get(opt.NO_REQUEUE) else "retry",
        **_start_fields(options, name),
        **parent_field(),
    }
    if account := options.get(opt.ACCOUNT):
        task["labels"] = {"slurm": "job", "account": account}
    if array := options.get(opt.ARRAY):
        numbers = values.format_ranges(values.to_ranges(array.indexes))
        task["array"] = {"numbers": numbers, "max_concurrent": min(array.max_concurrent, ARRAY_CONCURRENCY_MAX)}
    return task


def _check_single_node(options: OptionValues) -> None:
    """Raise InvalidRequest if Slurm would spread a job with these options over several nodes."""
    tasks = options.get(opt.NTASKS) or 1
    if tasks > (options.get(opt.NTASKS_PER_NODE) or tasks):
        raise InvalidRequest("--ntasks exceeds --ntasks-per-node, but a job runs on one machine: pass only one of them")
    # Slurm allocates all listed nodes, unless the options allow only one.
    hosts = options.get(opt.NODELIST) or ()
    allows_only_one = opt.NODES in options or options.get(opt.NTASKS) == 1
    if len(hosts) > 1 and not allows_only_one:
        raise InvalidRequest(
            "--nodelist lists several machines, but a job runs on one: add --nodes=1 to use any of them"
        )


def _reserved_cpus(options: OptionValues, resources: ResourceRequest) -> int:
    """Return the number of CPUs to reserve for the job. Unless --overcommit is set, this covers --ntasks-per-node
    tasks.
    """
    if options.get(opt.OVERCOMMIT):
        return resources.cpus
    # Slurm reserves for --ntasks-per-node even if --ntasks is lower, and mpirun starts that many ranks.
    return max(resources.cpus, (options.get(opt.NTASKS_PER_NODE) or 1) * (options.get(opt.CPUS_PER_TASK) or 1))


def _reserved_memory_bytes(options: OptionValues, resources: ResourceRequest) -> int:
    """Return the memory to reserve for the job, or 0 for no limit. An exclusive job is limited only by --mem."""
    if opt.EXCLUSIVE in options and opt.MEM not in options:
        return 0  # --mem-per-cpu and --mem-per-gpu depend on the size of the node, which is not chosen yet.
    return resources.memory_bytes


def _host_constraints(options: OptionValues) -> list[str]:
    """Return the task constraints for --nodelist and --exclude. Raises InvalidRequest.

    A node must satisfy all constraints, so a long --exclude can be split into several, but --nodelist cannot.
    """
    included = list(_chunk_hosts(options.get(opt.NODELIST) or ()))
    if len(included) > 1:
        raise InvalidRequest("--nodelist lists too many machines: give them a label and pass --constraint=LABEL")
    excluded = _chunk_hosts(options.get(opt.EXCLUDE) or ())
    return [*(f"node in {hosts}" for hosts in included), *(f"node not in {hosts}" for hosts in excluded)]


def _chunk_hosts(hosts: Sequence[str]) -> Iterator[str]:
    """Yield comma-separated chunks of hosts that each fit into one constraint."""
    chunk: list[str] = []
    for host in hosts:
        is_full = len(chunk) == HOSTS_MAX or len(",".join([*chunk, host])) > HOSTS_CHARS_MAX
        if chunk and is_full:
            yield ",".join(chunk)
            chunk = []
        chunk.append(host)
    if chunk:
        yield ",".join(chunk)


def _start_fields(options: OptionValues, name: str) -> Json:
    """Return the task fields that determine when the job may start."""
    fields: Json = {"at": options.get(opt.BEGIN) or 0}
    if deadline_utc := options.get(opt.DEADLINE):
        # Slurm's deadline is for finishing the job; taskd's is for starting it, in seconds from now.
        fields["deadline"] = deadline_utc - (options.get(opt.TIME) or 0) - time.time()
        if fields["deadline"] <= 0:
            raise InvalidRequest("the job cannot finish before its --deadline: extend the deadline, or shorten --time")
    if dependencies := options.get(opt.DEPENDENCY):
        fields["after"] = dependencies.after
        if dependencies.is_singleton:  # The name is hashed because limit names are visible to all users.
            fields["limits"] = [f"own/singleton-{zlib.crc32(os.fsencode(name))}:1"]
    return fields


def add_singleton_dependencies(transport: Transport, task: Json, options: OptionValues) -> Json:
    """For `--dependency=singleton`, make the task wait for the user's unfinished jobs of the same name.

    Other tasks are returned unchanged. The limit from `_start_fields` is not enough: it only prevents overlap with
    other singletons, such as one submitted concurrently. Raises InvalidRequest, ApiError.
    """
    dependencies = options.get(opt.DEPENDENCY)
    if not (dependencies and dependencies.is_singleton):
        return task
    from taskd.integrations.slurm.jobs import JobFilter, find_jobs

    jobs = find_jobs(transport, JobFilter(owners=["me"], names=[task["name"]]), finished_within_s=0)
    after = [*task["after"], *dict.fromkeys(f"any:{job.array_number or job.number}" for job in jobs)]
    if len(after) > DEPENDENCIES_MAX:
        raise InvalidRequest(
            f"--dependency=singleton would wait for more than {DEPENDENCIES_MAX:,} jobs: submit them as one --array"
        )
    return task | {"after": after}


def build_input(options: OptionValues, script: str, arguments: Sequence[str], variables: Mapping[str, str]) -> JobInput:
    """Build the job wrapper's input for running the script with `variables` and no login environment."""
    time_limit_s = options.get(opt.TIME) or 0
    warning = options.get(opt.SIGNAL) if time_limit_s else None
    propagated = options.get(opt.PROPAGATE)
    return JobInput(
        script=script,
        arguments=list(arguments),
        environment=dict(variables),
        needs_login=False,
        limits=_soft_limits(opt.LIMITS if propagated is None else propagated),
        appends=bool(options.get(opt.OPEN_MODE)),
        time_limit_s=time_limit_s,
        signal=warning.number if warning else 0,
        signal_before_s=warning.before_s if warning else 0,
        signals_script=warning is not None and warning.is_for_script,
    )


def _soft_limits(names: Iterable[str]) -> dict[str, int]:
    """Return this process's soft resource limits for names such as NOFILE."""
    limits = {}
    for name in names:
        soft, _ = resource.getrlimit(vars(resource)[f"RLIMIT_{name}"])
        limits[name] = soft
    return limits


def check_schedulable(transport: Transport, task: Json, command: str) -> None:
    """Reject a job that no known worker could ever run, and warn if it must wait for an offline worker.

    Also warn if the job uses a GPU-like partition name without requesting a GPU, or cannot access this directory.
    Raises InvalidRequest, ApiError.
    """
    if _GPU_PARTITION.search(task["queue"]) and not (task["gpus"] or task["exclusive"]):
        warn(
            command,
            f"the job will see no GPU, because the partition {task['queue']} does not provide one: add --gpus=1",
        )
    explanation = _explain_plan(transport, task)
    possible_nodes = [node for node in explanation["nodes"] if node["ever"] is not False]
    never_runs_as_owner = all(node.get("runs_as_owner") is False for node in possible_nodes)
    if possible_nodes and never_runs_as_owner and "cwd" not in task:
        warn(command, NOT_AS_SUBMITTER_WARNING)
    if explanation["reason"] != "NoMatchingNode":
        return
    if explanation["nodes"] and all(node["ever"] is False for node in explanation["nodes"]):
        advice = "Request fewer resources, or see what the machines have: sinfo -N -o '%N %c %m %G %f'"
        raise InvalidRequest(f"Requested node configuration is not available: {explanation['text']}. {advice}")
    warn(command, f"the job has to wait: {explanation['text']}")


def _explain_plan(transport: Transport, task: Json) -> Json:
    """Ask the leader where this task could run, without submitting it. Raises InvalidRequest, ApiError."""
    try:
        explanation: Json = json.loads(transport.request(endpoints.plan(endpoints.encode(task))))["explanation"]
    except ApiError as error:
        if error.status == 404 and task.get("after"):
            index = int(re.sub(r"\D", "", error.field or "") or 0)  # The field is, for example, "after[2]".
            _, _, unknown = task["after"][index].rpartition(":")
            raise InvalidRequest(f"Job dependency problem: job {unknown} not found. sacct lists all jobs") from None
        raise
    return explanation


def submit(transport: Transport, task: Json, job: JobInput) -> tuple[str, int]:
    """Submit the task with this input. Return its ID and job number."""
    send: Callable[[HttpRequest], bytes] = transport.request
    data = job.encode()
    if len(data) <= INLINE_BYTES_MAX:
        task = task | {"input": b2a_base64(data, newline=False).decode()}
    else:
        import site

        site.main()  # The commands start without site-packages, which only file uploads need.
        from taskd.client.files.task_files import TaskFiles

        files = TaskFiles(transport)
        task = task | files.named({"input": data}, is_array=True)
        send = files.submit
    task_id = json.loads(send(endpoints.submit(endpoints.encode(task | {"id": new_id()}))))["ids"][0]
    return task_id, json.loads(transport.request(endpoints.task(task_id)))["job_number"]


def exit_code(result: Json) -> int:
    """Return the exit code for a command that waited for a job with this result."""
    if result["state"] == "succeeded":
        return 0
    return result["exit_code"] or 1


def warn(command: str, message: str) -> None:
    lines = "\n".join(map(printable, message.splitlines()))
    print(f"{command}: warning: {lines}", file=sys.stderr, flush=True)
