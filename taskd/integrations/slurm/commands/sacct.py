"""sacct: lists jobs, including finished ones."""

import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import columns, jobs, values
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.jobs import Job, JobFilter
from taskd.integrations.slurm.parser import Command, HelpRequested, Option, OptionValues, flag, text_option
from taskd.integrations.slurm.table import printable

DEFAULT_FORMAT = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode"
BRIEF_FORMAT = "JobID,State,ExitCode"
LONG_FORMAT = "JobID,JobName,Partition,MaxRSS,TotalCPU,NTasks,AllocCPUS,Elapsed,State,ExitCode,ReqMem,AllocTRES"


class AccountingField(NamedTuple):
    """An sacct column. A negative width means left-aligned."""

    name: str
    text: Callable[[Job], str]
    width: int = 10


FIELDS = [
    AccountingField("JobID", columns.job_id, -22),
    AccountingField("JobIDRaw", columns.number, -12),
    AccountingField("JobName", columns.name),
    AccountingField("User", columns.user, 9),
    AccountingField("UID", columns.user_id, 6),
    AccountingField("Account", columns.account),
    AccountingField("Partition", columns.partition),
    AccountingField("Cluster", columns.cluster),
    AccountingField("QOS", columns.qos),
    AccountingField("Comment", columns.comment, 14),
    AccountingField("Priority", columns.priority),
    AccountingField("State", columns.state, 13),
    AccountingField("Reason", columns.reason, 24),
    AccountingField("ReasonText", columns.reason_text, 40),
    AccountingField("ExitCode", columns.exit_code, 8),
    AccountingField("DerivedExitCode", columns.exit_code, 15),
    AccountingField("Restarts", columns.restarts, 8),
    AccountingField("NodeList", columns.assigned_nodes, 15),
    AccountingField("NNodes", columns.node_count, 8),
    AccountingField("AllocNodes", columns.node_count),
    AccountingField("ReqNodes", columns.node_count, 8),
    AccountingField("Constraints", columns.features, 19),
    AccountingField("WorkDir", columns.work_directory, 20),
    AccountingField("StdOut", columns.standard_output, 20),
    AccountingField("StdErr", columns.standard_error, 20),
    AccountingField("AllocCPUS", columns.cpus),
    AccountingField("NCPUS", columns.cpus),
    AccountingField("ReqCPUS", columns.cpus, 8),
    AccountingField("NTasks", columns.tasks, 8),
    AccountingField("ReqMem", columns.memory),
    AccountingField("AllocTRES", columns.tres),
    AccountingField("ReqTRES", columns.tres),
    AccountingField("MaxRSS", columns.memory_peak),
    AccountingField("TotalCPU", columns.cpu_used),
    AccountingField("CPUTime", columns.cpu_reserved),
    AccountingField("CPUTimeRAW", columns.cpu_reserved_seconds),
    AccountingField("Submit", columns.submit_time, 19),
    AccountingField("Eligible", columns.eligible_time, 19),
    AccountingField("Start", columns.start_time, 19),
    AccountingField("End", columns.end_time, 19),
    AccountingField("Elapsed", columns.elapsed),
    AccountingField("ElapsedRaw", columns.elapsed_seconds),
    AccountingField("Timelimit", columns.time_limit),
    AccountingField("TimelimitRaw", columns.time_limit_minutes, 12),
]
# taskd does not measure these. Slurm reports most of them only for steps.
NOT_MEASURED = (
    "AveCPU",
    "AveRSS",
    "AveVMSize",
    "MaxVMSize",
    "MaxDiskRead",
    "MaxDiskWrite",
    "MaxPages",
    "MinCPU",
    "UserCPU",
    "SystemCPU",
)

STATE = jobs.states_option("state", "s", aliases=["states"])
USER = jobs.user_option()
ACCOUNT = jobs.account_option()
QOS = jobs.qos_option()
NAME = jobs.list_option("name", "", "names")
PARTITION = jobs.list_option("partition", "r", "partitions")
NODELIST = jobs.hosts_option("N")
ALLUSERS = flag("allusers", "a", help="Show the jobs of all users.")
STARTTIME = Option(
    "starttime", "S", read=values.parse_past_time_utc, value="TIME", help="Omit jobs that finished before this time."
)
ENDTIME = Option(
    "endtime",
    "E",
    read=values.parse_past_time_utc,
    value="TIME",
    help="Omit jobs submitted after this time.",
)
FORMAT = text_option(
    "format",
    "o",
    value="NAMES",
    aliases=["fields"],
    accumulates=True,
    variable="SACCT_FORMAT",
    help="Columns to show, each with an optional width: JobID,JobName%30,State.",
)
HELPFORMAT = flag("helpformat", "e", help="Print the names of all columns.")
BRIEF = flag("brief", "b", help="Show only the job ID, state and exit code.")
LONG = flag("long", "l", help="Show more columns.")
NOHEADER = flag("noheader", "n", help="Omit the header.")
PARSABLE = flag("parsable", "p", help="End each column with |.")
PARSABLE2 = flag("parsable2", "P", help="Separate columns with |.")
DELIMITER = text_option("delimiter", value="TEXT", help="Use this delimiter instead of |.")
ARRAY = flag("array", help="Show each pending array task on its own line.")

COMMAND = Command(
    "sacct",
    "",
    "List your jobs from today, or those selected by the options. Steps are not listed.",
    [
        *(jobs.JOBS, USER, jobs.ME, ACCOUNT, QOS, STATE, NAME, PARTITION, NODELIST, ALLUSERS),
        *(STARTTIME, ENDTIME, FORMAT, HELPFORMAT, BRIEF, LONG, NOHEADER, PARSABLE, PARSABLE2, DELIMITER, ARRAY),
        flag("json", rejection="run taskd list --json, or use --parsable2"),
        flag("batch-script", "B", rejection="scripts are not shown; read the file listed by scontrol show job"),
        jobs.CLUSTERS,
        flag("allclusters", "L"),
        flag("allocations", "X"),
        flag("duplicates", "D"),
        flag("local"),
        flag("noconvert"),
        text_option("units"),
    ],
)


def run(arguments: Sequence[str]) -> int:
    """Print the selected jobs as an aligned table, or delimited with --parsable. Return the exit code."""
    cli_options, positionals = COMMAND.parse(arguments)
    if positionals:
        raise InvalidRequest(f"{positionals[0]} is not an option: to select a job, pass --jobs={positionals[0]}")
    if cli_options.get(HELPFORMAT):
        raise HelpRequested("\n".join(field.name for field in FIELDS))
    options = COMMAND.from_environment(os.environ, cli_options)
    options.update(cli_options, [[FORMAT, BRIEF, LONG]])
    fields = _selected_fields(options)
    found = _find_selected_jobs(options)
    rows = jobs.expand_array_tasks(found) if options.get(ARRAY) else jobs.collapse_pending_array_tasks(found)
    lines = [[printable(field.text(job)) for field in fields] for job in rows]
    if not options.get(NOHEADER):
        lines.insert(0, [field.name for field in fields])
    if options.get(PARSABLE) or options.get(PARSABLE2):
        delimiter = options.text(DELIMITER) or "|"
        end = "" if options.get(PARSABLE2) else delimiter
        print("".join(f"{delimiter.join(line)}{end}\n" for line in lines), end="")
        return 0
    if not options.get(NOHEADER):
        lines.insert(1, ["-" * abs(field.width) for field in fields])
    print("".join(f"{_format_row(line, fields)}\n" for line in lines), end="")
    return 0


def _find_selected_jobs(options: OptionValues) -> list[Job]:
    """Return the jobs selected by the options. Without --jobs, default to the caller's jobs from today."""
    ids = options.get(jobs.JOBS)
    if ids is not None and any(job_id.step not in ("", "batch") for job_id in ids):
        print("sacct: warning: steps are not recorded, so specify only the job", file=sys.stderr)
        ids = [job_id for job_id in ids if job_id.step in ("", "batch")]
    owners = jobs.selected_owners(options, USER)
    if owners is None and ids is None and not options.get(ALLUSERS):
        owners = ["me"]
    job_filter = JobFilter(
        ids=ids,
        owners=owners,
        names=options.get(NAME),
        accounts=options.get(ACCOUNT),
        qos_names=options.get(QOS),
        partitions=options.get(PARTITION),
        hosts=options.get(NODELIST),
        states=options.get(STATE),
    )
    start_utc = options.get(STARTTIME) or (values.parse_time_utc("today") if ids is None else None)
    with connect() as transport:
        found = jobs.find_jobs(transport, job_filter, None if start_utc is None else max(0.0, time.time() - start_utc))
    if options.text(ENDTIME) == "now":  # The local clock may be behind the leader's.
        return found
    end_utc = options.get(ENDTIME)
    return [job for job in found if end_utc is None or job.submitted <= end_utc]


def _selected_fields(options: OptionValues) -> list[AccountingField]:
    """Return the columns requested by --format, --brief or --long, or the default columns."""
    template = options.text(FORMAT) or DEFAULT_FORMAT
    if options.get(BRIEF):
        template = BRIEF_FORMAT
    elif options.get(LONG):
        template = LONG_FORMAT
    if template.upper() == "ALL":
        return FIELDS
    return [_parse_field(text) for text in template.replace(",", " ").split()]


def _parse_field(text: str) -> AccountingField:
    """Look up a field by name or name prefix, with an optional width such as `%30`."""
    name, _, width = text.lower().partition("%")
    known = [*FIELDS, *(AccountingField(name, columns.blank) for name in NOT_MEASURED)]
    matches = [field for field in known if name and field.name.lower().startswith(name)]
    if not matches or re.fullmatch(r"(-?[0-9]{1,4})?", width) is None:
        raise InvalidRequest(f"unknown field {text}. Valid fields are {', '.join(field.name for field in FIELDS)}")
    field = next((field for field in matches if field.name.lower() == name), matches[0])
    return field._replace(width=int(width)) if width else field


def _format_row(texts: Iterable[str], fields: Sequence[AccountingField]) -> str:
    """Format one table row, padding each cell to its field's width. A truncated cell ends with +."""
    cells = []
    for text, field in zip(texts, fields, strict=True):
        width = abs(field.width)
        fitted = text[: width - 1] + "+" if 0 < width < len(text) else text
        cells.append(fitted.ljust(width) if field.width < 0 else fitted.rjust(width))
    return " ".join(cells) + " "
