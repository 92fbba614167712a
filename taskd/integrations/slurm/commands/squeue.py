"""squeue: lists pending and running jobs."""

import os
import sys
import time
from collections.abc import Sequence

from taskd.client.errors import ApiError, NoDaemon
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import columns, jobs
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.jobs import ACTIVE, PENDING, Job, JobFilter
from taskd.integrations.slurm.parser import Command, OptionValues, flag, text_option
from taskd.integrations.slurm.table import Column, Layout, sorted_rows

MIN_JOB_AGE_S = 300.0  # With --states, finished jobs are listed for this long, like Slurm's MinJobAge.
SHORT_FORMAT = "%.22i %.9P %.8j %.8u %.2t %.10M %.6D %R"
LONG_FORMAT = "%.22i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R"
START_FORMAT = "%.22i %.9P %.8j %.8u %.2t %.19S %.6D %R"

COLUMNS: list[Column[Job]] = [
    Column("i", ["JobArrayID"], "JOBID", columns.job_id),
    Column("A", ["JobID"], "JOBID", columns.number),
    Column("F", ["ArrayJobID"], "ARRAY_JOB_ID", columns.array_number),
    Column("K", ["ArrayTaskID"], "ARRAY_TASK_ID", columns.array_index),
    Column("j", ["Name"], "NAME", columns.name),
    Column("u", ["UserName"], "USER", columns.user),
    Column("U", ["UserID"], "UID", columns.user_id),
    Column("a", ["Account"], "ACCOUNT", columns.account),
    Column("P", ["Partition"], "PARTITION", columns.partition),
    Column("q", ["QOS"], "QOS", columns.qos),
    Column("k", ["Comment"], "COMMENT", columns.comment),
    Column("Q", ["PriorityLong"], "PRIORITY", columns.priority),
    Column("p", ["Priority"], "PRIORITY", columns.priority),
    Column("T", ["State"], "STATE", columns.state),
    Column("t", ["StateCompact"], "ST", columns.state_code),
    Column("r", ["Reason"], "REASON", columns.reason),
    Column("R", ["ReasonList"], "NODELIST(REASON)", columns.nodes_or_reason),
    Column("E", ["Dependency"], "DEPENDENCY", columns.dependency),
    Column("N", ["NodeList"], "NODELIST", columns.node_list),
    Column("B", ["BatchHost"], "EXEC_HOST", columns.batch_host),
    Column("D", ["NumNodes"], "NODES", columns.node_count),
    Column("f", ["Feature"], "FEATURES", columns.features),
    Column("C", ["NumCPUs"], "CPUS", columns.cpus),
    Column("c", ["MinCPUs"], "MIN_CPUS", columns.cpus),
    Column("m", ["MinMemory"], "MIN_MEMORY", columns.memory),
    Column("b", ["tres-per-node", "Gres"], "TRES_PER_NODE", columns.gres),
    Column("h", ["OverSubscribe"], "OVER_SUBSCRIBE", columns.over_subscribe),
    Column("V", ["SubmitTime"], "SUBMIT_TIME", columns.submit_time),
    Column("S", ["StartTime"], "START_TIME", columns.expected_start),
    Column("e", ["EndTime"], "END_TIME", columns.expected_end),
    Column("M", ["TimeUsed"], "TIME", columns.elapsed_short),
    Column("l", ["TimeLimit"], "TIME_LIMIT", columns.time_limit_short),
    Column("L", ["TimeLeft"], "TIME_LEFT", columns.time_left),
    Column("Z", ["WorkDir"], "WORK_DIR", columns.work_directory),
    Column("o", ["Command"], "COMMAND", columns.command),
    Column("v", ["Reservation"], "RESERVATION", columns.blank),
    Column("W", ["Licenses"], "LICENSES", columns.blank),
    Column("Y", ["SchedNodes"], "SCHEDNODES", columns.blank),
    Column("", ["Cluster"], "CLUSTER", columns.cluster),
    Column("", ["NumTasks"], "TASKS", columns.tasks),
    Column("", ["cpus-per-task"], "CPUS_PER_TASK", columns.cpus_per_task),
    Column("", ["tres-alloc", "tres"], "TRES_ALLOC", columns.tres),
    Column("", ["EligibleTime"], "ELIGIBLE_TIME", columns.eligible_time),
    Column("", ["exit_code"], "EXIT_CODE", columns.exit_code),
    Column("", ["RestartCnt"], "RESTART_COUNT", columns.restarts),
    Column("", ["StdIn"], "STDIN", columns.standard_input),
    Column("", ["StdOut"], "STDOUT", columns.standard_output),
    Column("", ["StdErr"], "STDERR", columns.standard_error),
]

STATES = jobs.states_option("states", "t", variable="SQUEUE_STATES")
USER = jobs.user_option(variable="SQUEUE_USERS")
ACCOUNT = jobs.account_option(variable="SQUEUE_ACCOUNT")
QOS = jobs.qos_option(variable="SQUEUE_QOS")
NAME = jobs.list_option("name", "n", "names", variable="SQUEUE_NAMES")
PARTITION = jobs.list_option("partition", "p", "partitions", variable="SQUEUE_PARTITION")
NODELIST = jobs.hosts_option("w")
FORMAT = text_option("format", "o", value="FORMAT", variable="SQUEUE_FORMAT", help="Columns by letter: '%.9i %j %T'.")
FORMAT_BY_NAMES = text_option(
    "Format", "O", value="NAMES", variable="SQUEUE_FORMAT2", help="Columns by name: JobID:12,Name,State."
)
SORT = text_option("sort", "S", value="LETTERS", variable="SQUEUE_SORT", help="Sort by these columns: P,-M.")
LONG = flag("long", "l", help="Show more columns.")
START = flag("start", help="Show pending jobs, with the start time if --begin set one.")
ARRAY = flag("array", "r", variable="SQUEUE_ARRAY", help="Show each pending array task on its own line.")
NOHEADER = flag("noheader", "h", help="Omit the header.")

COMMAND = Command(
    "squeue",
    "",
    "List pending and running jobs. With --states, also those that finished in the last five minutes.",
    [
        *(jobs.JOBS, USER, jobs.ME, ACCOUNT, QOS, STATES, NAME, PARTITION, NODELIST),
        *(FORMAT, FORMAT_BY_NAMES, SORT, LONG, START, ARRAY, NOHEADER),
        text_option("iterate", "i", rejection="run watch squeue"),
        text_option("steps", "s", implied="", rejection="steps are not recorded, so remove the option"),
        flag("json", rejection="run taskd list --json, or choose columns with --Format"),
        text_option(
            "licenses", "L", variable="SQUEUE_LICENSES", rejection="jobs have no licenses, so remove the option"
        ),
        jobs.CLUSTERS,
        flag("all", "a"),
        flag("hide"),
        flag("local"),
        flag("noconvert"),
    ],
)


def run(arguments: Sequence[str]) -> int:
    """Print a table of the selected jobs, by default the pending and running ones. Return the exit code."""
    cli_options, positionals = COMMAND.parse(arguments)
    options = COMMAND.from_environment(os.environ, cli_options)
    options.update(cli_options, [[FORMAT, FORMAT_BY_NAMES, LONG, START]])
    layout = _layout(options)
    ids = jobs.parse_id_arguments(positionals) if positionals else options.get(jobs.JOBS)
    job_filter = JobFilter(
        ids=ids,
        owners=jobs.selected_owners(options, USER),
        names=options.get(NAME),
        accounts=options.get(ACCOUNT),
        qos_names=options.get(QOS),
        partitions=options.get(PARTITION),
        hosts=options.get(NODELIST),
        states=options.get(STATES) or ([PENDING] if options.get(START) else ACTIVE),
    )
    try:
        found = _find_matching_jobs(job_filter)
    except (NoDaemon, ApiError) as error:
        if isinstance(error, ApiError) and error.status != 503:
            raise
        # JupyterHub considers a job lost unless the message starts with this exact text.
        print(f"slurm_load_jobs error: Unable to contact slurm controller: {error}", file=sys.stderr)
        return 1
    rows = jobs.expand_array_tasks(found) if options.get(ARRAY) else jobs.collapse_pending_array_tasks(found)
    lines = [layout.line(job) for job in sorted_rows(rows, options.text(SORT), COLUMNS)]
    if not options.get(NOHEADER):
        if options.get(LONG):
            print(time.ctime())
        print(layout.header())
    print("".join(f"{line}\n" for line in lines), end="")
    return 0


def _find_matching_jobs(job_filter: JobFilter) -> list[Job]:
    """Return the jobs that match the filter. Raises InvalidRequest if it specifies a single, nonexistent job."""
    includes_finished = not set(job_filter.states or ()) <= set(ACTIVE)
    ids = job_filter.ids or []
    with connect() as transport:
        found = jobs.find_jobs(transport, job_filter, MIN_JOB_AGE_S if includes_finished else 0)
        if not found and len(ids) == 1 and not jobs.find_jobs(transport, JobFilter(ids)):
            raise InvalidRequest(f"Invalid job id specified: job {ids[0].number} not found")
    return found


def _layout(options: OptionValues) -> Layout[Job]:
    """Return the output columns from the format options, or else a built-in format."""
    if FORMAT_BY_NAMES in options and FORMAT not in options:
        return Layout.by_names(options.text(FORMAT_BY_NAMES), COLUMNS)
    if FORMAT in options:
        return Layout.by_letters(options.text(FORMAT), COLUMNS)
    if options.get(START):
        return Layout.by_letters(START_FORMAT, COLUMNS)
    return Layout.by_letters(LONG_FORMAT if options.get(LONG) else SHORT_FORMAT, COLUMNS)
