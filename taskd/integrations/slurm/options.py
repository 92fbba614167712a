"""The options of sbatch and srun. docs/reference/slurm-commands.md is generated from these tables.

An option with neither `help` nor `rejection` is ignored. That is allowed only if it cannot change what a job
computes on one machine.
"""

import re
from typing import Any

from taskd.integrations.slurm import features, gres, hostlist, values
from taskd.integrations.slurm.dependencies import parse_dependencies
from taskd.integrations.slurm.parser import Command, Option, flag, text_option
from taskd.util.formats.limits import PRIORITY_MAX

MAIL_TYPES = frozenset({"NONE", "BEGIN", "END", "FAIL", "REQUEUE", "ALL", "INVALID_DEPEND", "STAGE_OUT", "ARRAY_TASKS"})
LIMITS = ("AS", "CORE", "CPU", "DATA", "FSIZE", "MEMLOCK", "NOFILE", "NPROC", "RSS", "STACK")


def _parse_nodes(text: str) -> int:
    """Parse --nodes: a number or a range that allows a single machine. Raises ValueError."""
    found = re.fullmatch(r"([0-9]+)(?:-[0-9]+)?", text.strip())
    if found is None or int(found[1]) > 1:
        raise ValueError("a job runs on one machine: pass --nodes=1, or use --array for independent parts")
    return 1


def _parse_job_name(text: str) -> str:
    if not text.isprintable():
        raise ValueError("use only printable characters in the name")
    return text


def _parse_exclusive(text: str) -> str:
    """Parse --exclusive, rejecting the forms that share the machine with some jobs."""
    if text.lower() in ("user", "mcs"):
        raise ValueError(
            "per-user and MCS exclusivity are not supported: pass --exclusive for the whole machine, or remove it"
        )
    return text


def _parse_priority(text: str) -> int:
    return PRIORITY_MAX if text.upper() == "TOP" else values.parse_count(text)


def _parse_mail_types(text: str) -> set[str]:
    """Parse --mail-type: the events that trigger a notification. Raises ValueError."""
    types = set(values.split_commas(text.upper()))
    if not all(kind in MAIL_TYPES or kind.startswith("TIME_LIMIT") for kind in types):
        raise ValueError("use END, FAIL, ALL or NONE")
    return types


def _parse_open_mode(text: str) -> bool:
    """Parse --open-mode by its first letter: True for append, False for truncate. Raises ValueError."""
    if not text.lower().startswith(("a", "t")):
        raise ValueError("use append or truncate")
    return text.lower().startswith("a")


def _parse_propagate(text: str) -> list[str]:
    """Parse --propagate: the names of the resource limits that the job inherits. Raises ValueError."""
    names = values.split_commas(text.upper())
    if not set(names) <= {*LIMITS, "ALL", "NONE"}:
        raise ValueError(f"use ALL, NONE, or some of {','.join(LIMITS)}")
    return [name for name in LIMITS if name in names or "ALL" in names]


# -- Resources ---------------------------------------------------------------------------------------------------------

NODES = Option("nodes", "N", read=_parse_nodes, value="N", help="Only 1, or a range that starts at 1.")
NTASKS = Option(
    "ntasks",
    "n",
    read=values.parse_positive,
    value="N",
    help="How many tasks srun starts. CPUs are reserved for all of them.",
)
NTASKS_PER_NODE = Option(
    "ntasks-per-node",
    read=values.parse_count,
    value="N",
    aliases=["tasks-per-node"],
    help="Same as --ntasks, because a job runs on one machine.",
)
NTASKS_PER_GPU = Option("ntasks-per-gpu", read=values.parse_count, value="N", help="This many tasks share each GPU.")
CPUS_PER_TASK = Option("cpus-per-task", "c", read=values.parse_positive, value="N", help="CPUs to reserve per task.")
CPUS_PER_GPU = Option(
    "cpus-per-gpu", read=values.parse_count, value="N", variable="SBATCH_CPUS_PER_GPU", help="CPUs to reserve per GPU."
)
MINCPUS = Option("mincpus", read=values.parse_count, value="N", help="Reserve at least this many CPUs.")
OVERCOMMIT = flag("overcommit", "O", variable="SBATCH_OVERCOMMIT", help="Allow more tasks than CPUs.")
EXCLUSIVE = Option(
    "exclusive",
    read=_parse_exclusive,
    value="yes",
    implied="yes",
    variable="SBATCH_EXCLUSIVE",
    help="The job runs alone on its machine, with all CPUs and GPUs. Inside a job, same as --exact.",
)
MEM = Option(
    "mem",
    read=values.parse_size_bytes,
    value="SIZE",
    variable="SBATCH_MEM_PER_NODE",
    help="Memory to reserve, in MiB if there is no unit. 0: no limit.",
)
MEM_PER_CPU = Option(
    "mem-per-cpu", read=values.parse_size_bytes, value="SIZE", variable="SBATCH_MEM_PER_CPU", help="Memory per CPU."
)
MEM_PER_GPU = Option(
    "mem-per-gpu", read=values.parse_size_bytes, value="SIZE", variable="SBATCH_MEM_PER_GPU", help="Memory per GPU."
)
GRES = Option(
    "gres",
    read=gres.parse_gres,
    value="LIST",
    variable="SBATCH_GRES",
    help="GPUs and other worker resources. gpu:a100:2 requires a machine with the label a100.",
)
GPUS = Option("gpus", "G", read=gres.parse_gpus, value="[TYPE:]N", variable="SBATCH_GPUS", help="GPUs to reserve.")
GPUS_PER_NODE = Option(
    "gpus-per-node", read=gres.parse_gpus, value="[TYPE:]N", variable="SBATCH_GPUS_PER_NODE", help="Same as --gpus."
)
GPUS_PER_TASK = Option(
    "gpus-per-task",
    read=gres.parse_gpus,
    value="[TYPE:]N",
    variable="SBATCH_GPUS_PER_TASK",
    help="GPUs per task. Each srun task sees only its own.",
)
GPU_BIND = Option(
    "gpu-bind",
    read=gres.parse_gpu_binding,
    value="KIND",
    variable="SBATCH_GPU_BIND",
    help="Which GPUs each srun task sees: none, closest, per_task:N, single:N, map_gpu:LIST, mask_gpu:LIST.",
)

# -- Placement and timing ----------------------------------------------------------------------------------------------

PARTITION = text_option(
    "partition",
    "p",
    value="NAME",
    variable="SBATCH_PARTITION",
    help="The queue. If several are given, the first is used.",
)
CONSTRAINT = Option(
    "constraint",
    "C",
    read=features.parse_constraints,
    value="LABELS",
    variable="SBATCH_CONSTRAINT",
    help="Labels that the machine must have: ssd, ssd&intel, a100|h100.",
)
NODELIST = Option(
    "nodelist", "w", read=hostlist.expand, value="HOSTS", help="Run the job on one of these machines: lab[1-4],big."
)
EXCLUDE = Option("exclude", "x", read=hostlist.expand, value="HOSTS", help="Do not run the job on these machines.")
BEGIN = Option(
    "begin",
    "b",
    read=values.parse_time_utc,
    value="TIME",
    help="The earliest start: now+1hour, 16:00, 2027-01-20T12:34.",
)
DEADLINE = Option(
    "deadline", read=values.parse_time_utc, value="TIME", help="Give up if the job can no longer finish by this time."
)
DEPENDENCY = Option(
    "dependency",
    "d",
    read=parse_dependencies,
    value="LIST",
    help="afterok:JOB, afterany:JOB, afternotok:JOB, singleton. A job that can no longer start is cancelled.",
)
PRIORITY = Option(
    "priority", read=_parse_priority, value="N", help="Higher starts first, among your own jobs. Also TOP."
)
NICE = Option("nice", read=values.parse_integer, value="N", implied="100", help="Lower the priority by this number.")
TIME = Option(
    "time",
    "t",
    read=values.parse_time_limit_s,
    value="LIMIT",
    variable="SBATCH_TIMELIMIT",
    help="The time limit: 90 (minutes), 1:30:00, 2-12 (days and hours).",
)
SIGNAL = Option(
    "signal",
    read=values.parse_warning_signal,
    value="[B:]NAME[@SECONDS]",
    variable="SBATCH_SIGNAL",
    help="Send a signal to the srun tasks before the time limit. With B:, send it to the script.",
)

# -- Job environment ---------------------------------------------------------------------------------------------------

JOB_NAME = Option("job-name", "J", read=_parse_job_name, value="NAME", variable="SBATCH_JOB_NAME", help="The job name.")
ACCOUNT = text_option("account", "A", value="NAME", variable="SBATCH_ACCOUNT", help="Sets the account label.")
COMMENT = text_option("comment", value="TEXT", help="A comment that squeue and sacct can show.")
QOS = text_option("qos", "q", value="NAME", variable="SBATCH_QOS", help="Only sets SLURM_JOB_QOS.")
CHDIR = text_option("chdir", "D", value="DIRECTORY", aliases=["workdir"], help="The working directory.")
OUTPUT = text_option(
    "output",
    "o",
    value="FILE",
    variable="SBATCH_OUTPUT",
    help="The output file. Supports %j, %A_%a, %x and other patterns.",
)
ERROR = text_option("error", "e", value="FILE", variable="SBATCH_ERROR", help="The file for standard error.")
INPUT = text_option("input", "i", value="FILE", variable="SBATCH_INPUT", help="The file for standard input.")
OPEN_MODE = Option(
    "open-mode",
    read=_parse_open_mode,
    value="MODE",
    variable="SBATCH_OPEN_MODE",
    help="append, or truncate (the default).",
)
EXPORT = text_option(
    "export",
    value="LIST",
    variable="SBATCH_EXPORT",
    help="Variables to export: ALL, NONE, names, NAME=value. Without ALL, the job starts from a login environment.",
)
PROPAGATE = Option(
    "propagate",
    read=_parse_propagate,
    value="LIMITS",
    implied="ALL",
    help="Which of your limits (ulimit) the job inherits: ALL (the default), NONE, or names such as STACK.",
)
MAIL_TYPE = Option(
    "mail-type",
    read=_parse_mail_types,
    value="TYPES",
    accumulates=True,
    help="END, FAIL or ALL send a message to your notification address. None is sent when the job starts.",
)
MAIL_USER = text_option("mail-user", value="ADDRESS", help="The recipient, if your notifications are sent by email.")
QUIET = flag("quiet", "Q", help="Print only errors and warnings.")
# These only set variables, because tasks are not bound to sockets or cores.
NTASKS_PER_CORE = text_option("ntasks-per-core", value="N", help="Only sets SLURM_NTASKS_PER_CORE.")
NTASKS_PER_SOCKET = text_option("ntasks-per-socket", value="N", help="Only sets SLURM_NTASKS_PER_SOCKET.")
THREADS_PER_CORE = text_option(
    "threads-per-core", value="N", variable="SBATCH_THREADS_PER_CORE", help="Only sets SLURM_THREADS_PER_CORE."
)
CONTAINER = text_option(
    "container",
    aliases=["container-image"],
    variable="SBATCH_CONTAINER",
    rejection="put apptainer exec IMAGE before the command",
)
RESERVATION = text_option(
    "reservation",
    variable="SBATCH_RESERVATION",
    rejection="remove the option, or choose machines with --nodelist or --constraint",
)
BURST_BUFFER = text_option("bb", rejection="there are no burst buffers, so copy the files in the script")

_SHARED_OPTIONS: list[Option[Any]] = [
    *(NODES, NTASKS, NTASKS_PER_NODE, NTASKS_PER_GPU, CPUS_PER_TASK, CPUS_PER_GPU, MINCPUS, OVERCOMMIT, EXCLUSIVE),
    *(MEM, MEM_PER_CPU, MEM_PER_GPU, GRES, GPUS, GPUS_PER_NODE, GPUS_PER_TASK, GPU_BIND),
    *(PARTITION, CONSTRAINT, NODELIST, EXCLUDE, BEGIN, DEADLINE, DEPENDENCY, PRIORITY, NICE, TIME, SIGNAL),
    *(JOB_NAME, ACCOUNT, COMMENT, QOS, CHDIR, OUTPUT, ERROR, INPUT, OPEN_MODE, EXPORT, PROPAGATE),
    *(MAIL_TYPE, MAIL_USER, QUIET, NTASKS_PER_CORE, NTASKS_PER_SOCKET, THREADS_PER_CORE),
    text_option("clusters", "M", aliases=["cluster"]),  # There is only one cluster.
    # Rejected.
    text_option("cluster-constraint", rejection="there is only one cluster, so remove the option"),
    CONTAINER,
    text_option("gpus-per-socket", rejection="pass --gpus=N"),
    flag("hold", "H", rejection="pass --begin=TIME, or pause a queue with: taskd queue pause NAME"),
    text_option("licenses", "L", rejection="pass --partition=NAME, after: taskd queue set NAME --max-concurrent N"),
    text_option("nodefile", "F", rejection="list the machines as --nodes=1 --nodelist=lab[1-4]"),
    flag("reboot", rejection="jobs do not reboot machines, so remove the option"),
    RESERVATION,
    text_option("uid", rejection="a job runs as its submitter, so remove the option and submit as that user"),
    text_option("gid", rejection="remove the option, and run the command as sg GROUP 'COMMAND'"),
    BURST_BUFFER,
    text_option("bbf", rejection="there are no burst buffers, so copy the files in the script"),
    # Ignored: binding, topology, multi-node, accounting and power options.
    text_option("acctg-freq"),
    flag("contiguous"),
    text_option("core-spec", "S"),
    text_option("cores-per-socket"),
    text_option("cpu-freq"),
    text_option("delay-boot"),
    text_option("distribution", "m"),
    text_option("extra-node-info", "B"),
    text_option("gpu-freq"),
    text_option("gres-flags"),
    text_option("hint"),
    text_option("mcs-label"),
    text_option("mem-bind", aliases=["mem_bind"]),
    text_option("network"),
    text_option("no-kill", "k", implied=""),
    flag("oversubscribe", "s"),
    flag("share"),
    text_option("power"),
    text_option("prefer"),
    text_option("profile"),
    text_option("sockets-per-node"),
    flag("spread-job"),
    text_option("switches"),
    text_option("thread-spec"),
    text_option("time-min"),
    text_option("tmp"),
    flag("use-min-nodes"),
    flag("verbose", "v"),
    text_option("wckey"),
]

# -- sbatch only -------------------------------------------------------------------------------------------------------

ARRAY = Option(
    "array",
    "a",
    read=values.parse_array_indexes,
    value="INDEXES",
    variable="SBATCH_ARRAY_INX",
    help="Submit an array: 1-300, 1,5,8, 0-99:10, or 1-300%20 for at most 20 at a time.",
)
WRAP = text_option("wrap", value="LINE", help="Use this shell command as the script.")
WAIT = flag("wait", "W", variable="SBATCH_WAIT", help="Wait for the job to finish, and exit with its exit code.")
PARSABLE = flag("parsable", help="Print only the job number.")
TEST_ONLY = flag("test-only", help="Validate the job without submitting it.")
REQUEUE = flag("requeue", variable="SBATCH_REQUEUE", help="Rerun the job if its machine is lost (the default).")
NO_REQUEUE = flag("no-requeue", variable="SBATCH_NO_REQUEUE", help="Fail the job if its machine is lost.")
GET_USER_ENV = text_option(
    "get-user-env",
    value="MODE",
    implied="yes",
    variable="SBATCH_GET_USER_ENV",
    help="Start from a login environment and add your variables.",
)
IGNORE_PBS = flag("ignore-pbs", variable="SBATCH_IGNORE_PBS", help="Treat #PBS and #BSUB lines as comments.")

SBATCH = Command(
    "sbatch",
    "[SCRIPT [ARGUMENT...]]",
    "Submit a job script. Options come from its #SBATCH lines, then SBATCH_* variables, then the command line.",
    [
        *(ARRAY, WRAP, WAIT, PARSABLE, TEST_ONLY, REQUEUE, NO_REQUEUE, GET_USER_ENV, IGNORE_PBS),
        *_SHARED_OPTIONS,
        text_option("export-file", rejection="pass --export=NAME=value,NAME=value"),
        text_option("batch", variable="SBATCH_BATCH", rejection="a job runs on one machine, so pass --constraint"),
        text_option("kill-on-invalid-dep"),
        text_option("wait-all-nodes"),
    ],
    runs_program=True,
)
# Only one option of each group applies: the one from the source with the highest precedence.
ALTERNATIVES: list[list[Option[Any]]] = [
    [MEM, MEM_PER_CPU, MEM_PER_GPU],
    [CPUS_PER_TASK, CPUS_PER_GPU],
    [REQUEUE, NO_REQUEUE],
]

# -- srun only ---------------------------------------------------------------------------------------------------------

EXACT = flag(
    "exact", help="Each task takes one CPU, or the number given by -c. SLURM_CPUS_ON_NODE is the step's CPU count."
)
OVERLAP = flag("overlap", help="Start immediately, and share CPUs, GPUs and memory with other steps.")
IMMEDIATE = Option(
    "immediate",
    "I",
    read=values.parse_count,
    value="SECONDS",
    implied="1",
    help="Fail if the step or job does not start within this time.",
)
LABEL = flag("label", "l", help="Prefix each output line with the task number.")
UNBUFFERED = flag("unbuffered", "u", help="Tasks write their output directly, so their lines may be interleaved.")
KILL_ON_BAD_EXIT = Option(
    "kill-on-bad-exit",
    "K",
    read=values.parse_count,
    value="0|1",
    implied="1",
    help="Terminate all tasks when one fails.",
)
WAIT_FOR_OTHERS = Option(
    "wait",
    "W",
    read=values.parse_count,
    value="SECONDS",
    help="Terminate the other tasks this long after the first one exits.",
)
MPI = text_option("mpi", value="TYPE", help="pmi2 (the default) joins the tasks into one MPICH world; none does not.")
PTY = flag("pty", help="Give task 0 your terminal. The other tasks get no input, and their output is discarded.")
PRESERVE_ENV = flag("preserve-env", "E", help="Keep the job's value of SLURM_NTASKS.")
JOB_ID = text_option("jobid", value="JOB", help="Must be the job in which srun runs.")
PROLOG = text_option("prolog", rejection="run that program in the script, before srun")
EPILOG = text_option("epilog", rejection="run that program in the script, after srun")
TASK_PROLOG = text_option("task-prolog", rejection="write a script that runs that program and then the command")
TASK_EPILOG = text_option("task-epilog", rejection="write a script that runs the command and then that program")

SRUN = Command(
    "srun",
    "COMMAND [ARGUMENT...]",
    "Inside a job, run the command as a step with one or more tasks. Outside, submit it as a job and wait.",
    [
        *(EXACT, OVERLAP, IMMEDIATE, LABEL, UNBUFFERED, KILL_ON_BAD_EXIT, WAIT_FOR_OTHERS, MPI, PRESERVE_ENV, JOB_ID),
        *_SHARED_OPTIONS,
        PTY,
        flag("multi-prog", rejection="write a script that chooses the program by $SLURM_PROCID"),
        text_option("het-group", rejection="a job runs on one machine, so remove the option"),
        PROLOG,
        EPILOG,
        TASK_PROLOG,
        TASK_EPILOG,
        flag("test-only", rejection="run sbatch --test-only --wrap 'COMMAND'"),
        text_option("accel-bind"),
        text_option("bcast", implied=""),
        text_option("compress", implied=""),
        text_option("cpu-bind", aliases=["cpu_bind"]),
        flag("disable-status", "X"),
        flag("quit-on-interrupt"),
        text_option("relative", "r"),
        text_option("resv-ports", implied=""),
        text_option("slurmd-debug"),
        text_option("threads", "T"),
        flag("whole"),
    ],
    runs_program=True,
)
# Defaults for a job's steps. A job submitted from within that job does not inherit these variables.
STEP_VARIABLES: dict[Option[Any], str] = {
    NTASKS: "SLURM_NTASKS",
    NTASKS_PER_NODE: "SLURM_NTASKS_PER_NODE",
    NTASKS_PER_GPU: "SLURM_NTASKS_PER_GPU",
    CPUS_PER_TASK: "SRUN_CPUS_PER_TASK",
    GPUS_PER_TASK: "SLURM_GPUS_PER_TASK",
    GPU_BIND: "SLURM_GPU_BIND",
    OVERCOMMIT: "SLURM_OVERCOMMIT",
    OVERLAP: "SLURM_OVERLAP",
    EXACT: "SLURM_EXACT",
    EXPORT: "SLURM_EXPORT_ENV",
    OPEN_MODE: "SLURM_OPEN_MODE",
    LABEL: "SLURM_LABELIO",
    KILL_ON_BAD_EXIT: "SLURM_KILL_BAD_EXIT",
    WAIT_FOR_OTHERS: "SLURM_WAIT",
    MPI: "SLURM_MPI_TYPE",
    IMMEDIATE: "SLURM_IMMEDIATE",
    UNBUFFERED: "SLURM_UNBUFFEREDIO",
}
_SRUN_VARIABLES: dict[str, Option[Any]] = {
    **{variable: option for option, variable in STEP_VARIABLES.items()},
    "SRUN_EXPORT_ENV": EXPORT,
    "SLURM_EXCLUSIVE": EXCLUSIVE,
    "SLURM_GRES": GRES,
    "SLURM_TIMELIMIT": TIME,
    "SLURM_REMOTE_CWD": CHDIR,
    "SLURM_WORKING_DIR": CHDIR,
    "SLURM_STDINMODE": INPUT,
    "SLURM_STDOUTMODE": OUTPUT,
    "SLURM_STDERRMODE": ERROR,
    "SRUN_CONTAINER": CONTAINER,
    "SLURM_RESERVATION": RESERVATION,
    "SLURM_BURST_BUFFER": BURST_BUFFER,
    "SLURM_PROLOG": PROLOG,
    "SLURM_EPILOG": EPILOG,
    "SLURM_TASK_PROLOG": TASK_PROLOG,
    "SLURM_TASK_EPILOG": TASK_EPILOG,
}
SRUN_VARIABLES_INSIDE_JOB: dict[str, Option[Any]] = {**_SRUN_VARIABLES, "SLURM_STEP_GRES": GRES}
# The additional variables describe a whole job. If each step took all memory or GPUs, steps would run one at a time.
SRUN_VARIABLES_OUTSIDE_JOB: dict[str, Option[Any]] = {
    "SLURM_NNODES": NODES,
    "SLURM_JOB_NUM_NODES": NODES,
    "SLURM_NPROCS": NTASKS,
    "SLURM_CPUS_PER_GPU": CPUS_PER_GPU,
    "SLURM_MEM_PER_NODE": MEM,
    "SLURM_MEM_PER_CPU": MEM_PER_CPU,
    "SLURM_MEM_PER_GPU": MEM_PER_GPU,
    "SLURM_GPUS": GPUS,
    "SLURM_GPUS_PER_NODE": GPUS_PER_NODE,
    "SLURM_PARTITION": PARTITION,
    "SLURM_CONSTRAINT": CONSTRAINT,
    "SLURM_DEPENDENCY": DEPENDENCY,
    "SLURM_SIGNAL": SIGNAL,
    "SLURM_JOB_NAME": JOB_NAME,
    "SLURM_ACCOUNT": ACCOUNT,
    "SLURM_QOS": QOS,
    **_SRUN_VARIABLES,
}
