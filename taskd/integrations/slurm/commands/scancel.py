"""scancel: cancels jobs, or sends them a signal."""

import json
import os
import signal
import sys
from collections.abc import Iterator, Sequence

from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.client.transport import Transport
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import columns, jobs, values
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.jobs import Job, JobFilter
from taskd.integrations.slurm.parser import Command, Option, OptionValues, flag, text_option

JOBS_PER_REQUEST = 1000
ARRAY_TASKS_PER_REQUEST = 10_000  # The longest range that the API accepts.

STATE = jobs.states_option("state", "t", aliases=["states"], variable="SCANCEL_STATE")
USER = jobs.user_option(variable="SCANCEL_USER")
ACCOUNT = jobs.account_option(variable="SCANCEL_ACCOUNT")
QOS = jobs.qos_option(variable="SCANCEL_QOS")
NAME = jobs.list_option("name", "n", "names", aliases=["jobname"], variable="SCANCEL_NAME")
PARTITION = jobs.list_option("partition", "p", "partitions", variable="SCANCEL_PARTITION")
NODELIST = jobs.hosts_option("w")
SIGNAL = Option(
    "signal",
    "s",
    read=values.parse_signal,
    value="NAME",
    help="Send this signal to the srun tasks instead of cancelling the job. KILL cancels it.",
)
BATCH = flag("batch", "b", variable="SCANCEL_BATCH", help="Send the signal only to the batch script.")
FULL = flag("full", "f", variable="SCANCEL_FULL", help="Send the signal to all processes of the job.")
FILTERS = (USER, jobs.ME, ACCOUNT, QOS, STATE, NAME, PARTITION, NODELIST)

COMMAND = Command(
    "scancel",
    "[JOB...]",
    "Cancel the specified jobs that match all options. They receive TERM, then KILL 30 s later. "
    "Without JOB or --user, only your own jobs are cancelled.",
    [
        *FILTERS,
        *(SIGNAL, BATCH, FULL),
        flag(
            "interactive",
            "i",
            variable="SCANCEL_INTERACTIVE",
            rejection="list the jobs with squeue first, then specify the ones to cancel",
        ),
        text_option(
            "wckey", variable="SCANCEL_WCKEY", rejection="these keys are not recorded, so select jobs by --name"
        ),
        jobs.CLUSTERS,
        flag("ctld"),
        flag("hurry", "H"),
        flag("quiet", "Q"),
        flag("verbose", "v"),
    ],
)


def run(arguments: Sequence[str]) -> int:
    """Cancel or signal the unfinished jobs selected by the arguments. Return 1 if that fails for any job."""
    cli_options, positionals = COMMAND.parse(arguments)
    options = COMMAND.from_environment(os.environ, cli_options)
    options.update(cli_options, [[BATCH, FULL]])
    # Environment variables alone select no jobs; otherwise `scancel $JOB` with an empty $JOB could cancel everything.
    has_filter = any(option in cli_options for option in FILTERS)
    if not positionals and not has_filter:
        raise InvalidRequest("no job specified: run scancel NUMBER, or scancel --me")
    ids = jobs.parse_id_arguments(positionals) if positionals else None
    if any(job_id.step not in ("", "batch") for job_id in ids or ()):
        raise InvalidRequest("a single step cannot be specified: kill its srun in the script, or specify the whole job")
    owners = jobs.selected_owners(options, USER)
    job_filter = JobFilter(
        ids=ids,
        owners=["me"] if owners is None and ids is None else owners,
        names=options.get(NAME),
        accounts=options.get(ACCOUNT),
        qos_names=options.get(QOS),
        partitions=options.get(PARTITION),
        hosts=options.get(NODELIST),
        states=options.get(STATE),
    )
    signal_number = options.get(SIGNAL)
    with connect() as transport:
        found = jobs.find_jobs(transport, job_filter, finished_within_s=0)
        if signal_number is None or signal_number == signal.SIGKILL:
            errors = list(_cancel(transport, found, job_filter))
        else:
            errors = list(_send_signal(transport, found, signal_number, _signal_target(options, positionals)))
        for unknown in _unknown_job_numbers(transport, job_filter, found):  # As in Slurm, this is not a failure.
            print(f"scancel: warning: job {unknown} not found", file=sys.stderr)
    for error in errors:
        print(f"scancel: error: {error}", file=sys.stderr)
    return 1 if errors else 0


def _cancel(transport: Transport, found: Sequence[Job], job_filter: JobFilter) -> Iterator[str]:
    """Cancel jobs, yielding an error message for each rejected request.

    Only jobs specified by ID are cancelled a second time, which may kill them without a grace period.
    """
    whole_arrays = _whole_arrays(found, job_filter)
    # Cancel an array before its running tasks, or its pending tasks would take their place.
    requests = [[str(number)] for number in whole_arrays]
    by_owner: dict[str, list[str]] = {}  # A request is rejected as a whole if it includes another user's job.
    for job in reversed(found):  # Latest first, because pending jobs would otherwise start in the freed slots.
        if job.array_number in whole_arrays:
            continue
        if job.is_unmaterialized:
            requests += [[task_range] for task_range in _array_task_ranges(job)]
        else:
            by_owner.setdefault(job.owner, []).append(job.id)
    for ids in by_owner.values():
        requests += [ids[start : start + JOBS_PER_REQUEST] for start in range(0, len(ids), JOBS_PER_REQUEST)]
    for references in requests:
        try:
            transport.request(
                endpoints.cancel({"ids": references}) if job_filter.ids else endpoints.cancel_once(*references)
            )
        except ApiError as error:
            yield f"Kill job error: {error.message}"


def _whole_arrays(found: Sequence[Job], job_filter: JobFilter) -> set[int]:
    """Return the numbers of the arrays that can be cancelled whole, because no state, host or index filter applies."""
    if job_filter.states is not None or job_filter.hosts is not None:
        return set()
    arrays = {job.array_number for job in found if job.array_number is not None}
    if job_filter.ids is None:
        return arrays
    return arrays & {job_id.number for job_id in job_filter.ids if job_id.indexes is None}


def _array_task_ranges(job: Job) -> Iterator[str]:
    """Yield the array tasks that `job` represents, as references such as ID.1-10000 that fit the API's limit."""
    for first, last in job.indexes:
        for start in range(first, last + 1, ARRAY_TASKS_PER_REQUEST):
            yield f"{job.id}.{start}-{min(last, start + ARRAY_TASKS_PER_REQUEST - 1)}"


def _signal_target(options: OptionValues, positionals: Sequence[str]) -> str:
    """Return which of a job's processes get the signal: the batch "script", its "steps", or "all".

    `positionals` are the job IDs as the user typed them, where `ID.batch` selects the script.
    """
    if options.get(FULL):
        return "all"
    if options.get(BATCH):
        return "script"
    if positionals and all(word.endswith(".batch") for word in positionals):
        return "script"
    return "steps"


def _send_signal(transport: Transport, found: Sequence[Job], signal_number: int, target: str) -> Iterator[str]:
    """Send a signal, yielding an error message for each job that does not receive it."""
    signaled_ids: set[str] = set()
    running = [job for job in found if job.started]
    for start in range(0, len(running), JOBS_PER_REQUEST):
        attempts = {job.id: job.attempt for job in running[start : start + JOBS_PER_REQUEST]}
        signaled_ids.update(
            json.loads(transport.request(endpoints.signal_jobs(attempts, signal_number, target)))["ids"]
        )
    for job in found:
        if job.id not in signaled_ids:
            yield f"job {columns.job_id(job)} was not signaled because it is not running on a connected machine"


def _unknown_job_numbers(transport: Transport, job_filter: JobFilter, found: Sequence[Job]) -> list[int]:
    """Return the requested job numbers that do not exist, even among finished jobs."""
    seen = {number for job in found for number in (job.number, job.array_number)}
    missing = [job_id for job_id in job_filter.ids or () if job_id.number not in seen]
    known = {
        number for job in jobs.find_jobs(transport, JobFilter(missing)) for number in (job.number, job.array_number)
    }
    return [job_id.number for job_id in missing if job_id.number not in known]
