"""scontrol: shows jobs, nodes and host lists, and requeues jobs."""

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from taskd.client import endpoints
from taskd.client.transport import Transport
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import columns, hostlist, jobs, values
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.jobs import RUNNING, Job, JobFilter
from taskd.integrations.slurm.machines import DEFAULT_PARTITION, list_partitions, list_slurm_nodes
from taskd.integrations.slurm.parser import Command, flag, text_option
from taskd.integrations.slurm.table import printable
from taskd.util.system import job_processes

MIN_JOB_AGE_S = 300  # `show job` without a number lists finished jobs for this long.
REQUEUE_POLL_S = 0.2
REQUEUE_RESEND_S = 2.0  # How long to repeat a requeue request if the job has already received SIGTERM.
REQUEUE_S_MAX = 120.0  # A job has 30 s to exit after SIGTERM, and a failover may happen meanwhile.

# The fields of one job, node or partition, line by line.
Description = Sequence[Mapping[str, object]]

ONELINER = flag("oneliner", "o", help="Print each job, node or partition on one line.")
COMMAND = Command(
    "scontrol",
    "show job|node|partition|hostnames|hostlist|config [NAME] | requeue JOB...",
    "Show details, or requeue a running job: it receives TERM and restarts after it exits.",
    [
        ONELINER,
        text_option("clusters", "M"),
        flag("all", "a"),
        flag("details", "d"),
        flag("quiet", "Q"),
        flag("verbose", "v"),
    ],
)
_UNSUPPORTED_ADVICE = {
    "update": "jobs cannot be changed, so cancel the job and submit it again. For machines, see taskd node --help",
    "hold": "pause the job's whole queue with: taskd queue pause NAME",
    "release": "resume the job's whole queue with: taskd queue resume NAME",
    "suspend": "run scancel --full --signal=STOP JOB",
    "resume": "run scancel --full --signal=CONT JOB",
    "write": 'copy the script from inside the job with: cp "$0" FILE',
    "ping": "run taskd status",
}


def run(arguments: Sequence[str]) -> int:
    """Run the emulated `scontrol`, which supports only `show` and `requeue`, and return its exit code."""
    options, positionals = COMMAND.parse(arguments)
    action = positionals[0].lower() if positionals else ""
    if action == "requeue" and len(positionals) > 1:
        _requeue(positionals[1:])
    elif action == "show" and len(positionals) > 1:
        kind, _, name = positionals[1].partition("=")
        _show(kind.lower(), name or ",".join(positionals[2:]), is_one_line=bool(options.get(ONELINER)))
    else:
        advice = _UNSUPPORTED_ADVICE.get(action, f"run scontrol {COMMAND.arguments}")
        raise InvalidRequest(f"`scontrol {' '.join(positionals[:2])}` is not supported: {advice}")
    return 0


# -- show --------------------------------------------------------------------------------------------------------------


def _show(kind: str, name: str, *, is_one_line: bool) -> None:
    """Print the output of `scontrol show KIND NAME`. Without a name, show all jobs, nodes or partitions."""
    if kind in ("hostname", "hostnames"):
        print("\n".join(_expand_hosts(name or os.environ.get("SLURM_JOB_NODELIST", ""))))
    elif kind == "hostlist":
        print(hostlist.compress(_expand_hosts(name)))
    elif kind == "config":
        settings = {"ClusterName": "taskd", "MaxArraySize": values.INDEXES_MAX + 1, "MinJobAge": f"{MIN_JOB_AGE_S} sec"}
        print("\n".join(f"{setting:23} = {value}" for setting, value in settings.items()))
    elif describe := _DESCRIBERS.get(kind.removesuffix("s")):
        with connect() as transport:
            for description in describe(transport, name):
                lines = [" ".join(printable(f"{key}={value}") for key, value in line.items()) for line in description]
                print(" ".join(lines) if is_one_line else "\n   ".join(lines) + "\n")
    else:
        raise InvalidRequest(f"`scontrol show {kind}` is not supported: run scontrol {COMMAND.arguments}")


def _expand_hosts(text: str) -> list[str]:
    """Expand a host list such as lab[1-4]. Raises InvalidRequest if it is invalid or empty."""
    try:
        hosts = hostlist.expand(text)
    except ValueError as error:
        raise InvalidRequest(f"{text}: {error}") from None
    if not hosts:
        raise InvalidRequest("the host list is empty: specify one, such as lab[1-4]")
    return hosts


def _describe_jobs(transport: Transport, name: str) -> Iterator[Description]:
    """Describe the jobs whose IDs are in `name`, or all unfinished and recently finished jobs if it is empty."""
    found = _find_jobs_by_id(transport, [name]) if name else jobs.find_jobs(transport, JobFilter(), MIN_JOB_AGE_S)
    return map(_describe_job, jobs.collapse_pending_array_tasks(found))


def _describe_job(job: Job) -> Description:
    array = {"ArrayJobId": job.array_number, "ArrayTaskId": columns.array_index(job)} if job.array_number else {}
    return [
        {"JobId": job.number, **array, "JobName": job.name},
        {"UserId": f"{job.owner}({columns.user_id(job)})"},
        {"Priority": job.priority, "Account": columns.account(job) or columns.NULL, "QOS": columns.qos(job)},
        {"JobState": columns.state(job), "Reason": columns.reason(job), "Dependency": columns.dependency(job)},
        {"Requeue": int(job.may_requeue), "Restarts": job.restarts, "BatchFlag": 1, "ExitCode": columns.exit_code(job)},
        {"RunTime": columns.elapsed(job), "TimeLimit": columns.time_limit(job)},
        {"SubmitTime": columns.submit_time(job), "EligibleTime": columns.eligible_time(job)},
        {"StartTime": columns.start_time(job), "EndTime": columns.expected_end(job).replace("N/A", "Unknown")},
        {"Partition": job.queue},
        {"NodeList": columns.node_list(job) or columns.NULL},
        {"BatchHost": columns.batch_host(job)},
        {
            "NumNodes": 1,
            "NumCPUs": columns.cpus(job),
            "NumTasks": columns.tasks(job),
            "CPUs/Task": columns.cpus_per_task(job),
        },
        {"TRES": columns.tres(job)},
        {
            "MinMemoryNode": columns.memory(job),
            "Features": columns.features(job),
            "OverSubscribe": columns.over_subscribe(job),
        },
        {"Command": columns.command(job)},
        {"WorkDir": job.directory},
        {"Comment": columns.comment(job) or columns.NULL},
        {"StdErr": columns.standard_error(job)},
        {"StdIn": columns.standard_input(job)},
        {"StdOut": columns.standard_output(job)},
        {"TresPerNode": columns.gres(job)},
    ]


def _describe_nodes(transport: Transport, name: str) -> Iterator[Description]:
    known = {node.name: node for node in list_slurm_nodes(transport)}
    for host in _expand_hosts(name) if name else known:
        if host not in known:
            raise InvalidRequest(f"Node {host} not found: sinfo lists all nodes")
        node = known[host]
        yield [
            {"NodeName": host},
            {"CPUAlloc": node.cpus_used, "CPUTot": node.cpus},
            {"AvailableFeatures": ",".join(node.features)},
            {"Gres": node.gres},
            {"NodeAddr": host, "NodeHostName": host},
            {"RealMemory": node.memory, "AllocMem": node.memory_used, "FreeMem": node.memory_free or "N/A"},
            {"State": node.state.name.upper()},
            {"Reason": node.reason or "None"},
        ]


def _describe_partitions(transport: Transport, name: str) -> Iterator[Description]:
    """Describe one partition, or all. Any name is valid, because queues are created implicitly on first use."""
    is_up = dict(list_partitions(transport))
    members = list_slurm_nodes(transport)
    for partition in [name] if name else is_up:
        yield [
            {"PartitionName": partition},
            {"Default": "YES" if partition == DEFAULT_PARTITION else "NO"},
            {"DefaultTime": "NONE", "MaxNodes": 1, "MaxTime": "UNLIMITED"},
            {"Nodes": hostlist.compress(node.name for node in members)},
            {
                "State": "UP" if is_up.get(partition, True) else "DOWN",
                "TotalCPUs": sum(node.cpus for node in members),
                "TotalNodes": len(members),
            },
        ]


_DESCRIBERS: dict[str, Callable[[Transport, str], Iterator[Description]]] = {
    "job": _describe_jobs,
    "jobid": _describe_jobs,
    "node": _describe_nodes,
    "partition": _describe_partitions,
}


def _find_jobs_by_id(transport: Transport, positionals: Sequence[str]) -> list[Job]:
    """Return the jobs specified by arguments such as 123 or JobId=123. Raises InvalidRequest if one does not exist."""
    ids = jobs.parse_id_arguments(word.lower().removeprefix("jobid=").removeprefix("job=") for word in positionals)
    found = jobs.find_jobs(transport, JobFilter(ids))
    known = {number for job in found for number in (job.number, job.array_number)}
    for job_id in ids:
        if job_id.number not in known:
            raise InvalidRequest(f"Invalid job id specified: job {job_id.number} not found")
    return found


# -- requeue -----------------------------------------------------------------------------------------------------------


def _requeue(positionals: Sequence[str]) -> None:
    """Stop running jobs so that they restart. Raises InvalidRequest on failure.

    Blocks until their attempts finish, or until this process receives the SIGTERM for its own job. A script that
    requeues itself must not exit before its worker has the request, or the job would count as finished.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    with connect() as transport:
        found = _find_jobs_by_id(transport, positionals)
        attempts = {job.id: job.attempt for job in found if job.slurm_state is RUNNING or job.state == "assigned"}
        if not attempts:
            advice = "A pending job starts automatically. To rerun a finished job: taskd retry NUMBER"
            raise InvalidRequest(f"only a running job can be requeued. {advice}")
        started_at = time.monotonic()
        while True:
            transport.request(endpoints.requeue_jobs(attempts))  # Repeated because a failover can lose it.
            if signal.sigtimedwait({signal.SIGTERM}, REQUEUE_POLL_S) is not None:
                return
            if time.monotonic() > started_at + REQUEUE_RESEND_S and _is_own_job_terminating(attempts):
                return
            current = [job for job in _find_jobs_by_id(transport, positionals) if attempts.get(job.id) == job.attempt]
            if finished := [job for job in current if job.finished]:
                raise InvalidRequest(
                    f"job {columns.job_id(finished[0])} finished before it could be requeued. To rerun it: "
                    "taskd retry NUMBER"
                )
            if not any(job.worker_name for job in current):
                return
            if time.monotonic() > started_at + REQUEUE_S_MAX:
                raise InvalidRequest("the job is still running after the requeue request: see taskd explain NUMBER")


def _is_own_job_terminating(attempts: Mapping[str, int]) -> bool:
    """Whether this process runs inside one of the jobs to requeue, and that job has already received SIGTERM.

    This happens when a script requeues itself at its time limit. No second SIGTERM is sent, so `_requeue` must not wait
    for one.
    """
    if os.environ.get("TASKD_TASK_ID") not in attempts:
        return False
    return os.path.exists(job_processes.termination_marker(os.environ["TASKD_TASK_DIR"]))
