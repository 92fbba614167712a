"""taskd show: everything about one task."""

import json
import shlex
import time
from contextlib import suppress
from itertools import pairwise

import click
from msgspec.structs import replace

from taskd.cli.commands.list import elapsed_s
from taskd.cli.exit_codes import signal_text
from taskd.cli.output import (
    amounts_text,
    duration_text,
    instant_text,
    metric_text,
    note,
    pairs_text,
    plural,
    print_fields,
    print_json,
    sanitize,
    short_reference,
    size_text,
    state_text,
)
from taskd.cli.progress import progress_text
from taskd.cli.selection import for_each_selected_task, id_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.client.request import Deadline, Json
from taskd.errors import TaskdError
from taskd.schema.directories import DirectoryListing
from taskd.schema.tasks import AttemptView, Explanation, LeftoverFilesView, StoredFiles, TaskDetail
from taskd.util.formats.deletions import deletion_text

TAIL_LINES = 10
FILES_SHOWN_MAX = 20
LISTING_TIMEOUT_S = 5.0  # The timeout for listing the task's files.
EXPLAIN_TIMEOUT_S = 1.0  # The timeout for querying the leader about a running task.
TAB = "\t"
VALUE_CHARS_MAX = 2000  # The limit for params and results; --json prints everything.
PROVISIONAL_TEXT = "it finished while a scheduler was offline; that scheduler may have a different result"
SPLIT_BRAIN_TEXT = "two leaders that could not reach each other both started it"
WORKER_RETURNED_TEXT = "a worker that was considered lost came back with a running command or a result"
RETRIES_EXCEEDED_TEXT = "it ran more often than its retries allow, because a worker or scheduler was unreachable"
NEW_DIRECTORY_TEXT = "a new one, because this worker cannot enter yours or runs tasks as another user"
STORED_KINDS = {"sent": "sent files", "returned": "returned", "state": "last state"}
UNCOUNTED_OUTCOMES = (None, "lost", "preempted", "returned", "unavailable")  # These outcomes do not count as retries.


@click.command("show", epilog="\b\nExamples:\n  taskd show last\n  taskd show 5b3f2a1c --json | jq .attempts")
@id_argument
@click.option("--json", "as_json", is_flag=True, help="Print everything as JSON.")
@pass_session
@for_each_selected_task
def show(session: Session, task_id: str, as_json: bool) -> None:
    """Show a task: its definition, state, attempts and error, and the tail of its output."""
    task = session.read(endpoints.task_with_stored(task_id), TaskDetail)
    if as_json:
        print_json(task)
        return
    if is_array(task.id) and (task.retry_of or task.retried_as):
        task = replace(session.read(endpoints.task_with_stored(task.sweep or task.id), TaskDetail), retried_as=None)
    now_utc = time.time()
    click.echo(f"{click.style(task.id, bold=True)}  {state_text(task.state)}")
    fields = (
        *_definition_fields(task),
        *_timing_fields(task, now_utc),
        *_retention_fields(task, now_utc),
        ("message", _notification_text(session, task.notify_task)),
    )
    print_fields((name, sanitize(value, "\n\t")) for name, value in fields)
    for attempt in task.attempts:
        _show_attempt(attempt, now_utc, with_leader=bool(_irregular_attempts_text(task)))
    if task.result is not None:
        _show_block("result", _truncate(json.dumps(task.result, indent=2, ensure_ascii=False)))
    if task.attempts:
        _show_tails(task)
        _show_files(session, task)
    if not task.type:  # The [api] read setting hides the details.
        note("only its owner and administrators see more")
    elif task.state == "waiting" and task.attempts:
        _show_offline_worker(session, task, now_utc)
    elif task.state in ("queued", "scheduled", "retrying", "assigned", "waiting"):
        note(f"why it is waiting: taskd explain {short_reference(task)}")
    elif task.state == "running" and not is_array(task.id):
        _show_offline_worker(session, task, now_utc)


def _show_offline_worker(session: Session, task: TaskDetail, now_utc: float) -> None:
    """If a started task's worker is offline, print what will happen to the task, and when."""
    # Only the leader can explain a task, and the cluster may currently have none.
    with suppress(TaskdError, TimeoutError):
        explanation = session.read(endpoints.explain(task.id), Explanation, Deadline(EXPLAIN_TIMEOUT_S))
        if explanation.reason == "MayStillRun":
            click.echo(sanitize(explanation.text))
        elif explanation.reason == "WorkerAway" and explanation.until is not None:
            consequence = "fails" if task.on_lost == "fail" else "runs elsewhere"
            if task.on_lost == "fail" and task.type == "command":
                consequence += ", unless a scheduler is missing,"
            click.echo(
                f"{consequence} at {instant_text(explanation.until, now_utc)} if {sanitize(task.worker_name or '')} "
                "is not back"
            )


def _notification_text(session: Session, notify_task: str | None) -> str:
    """Describe the state of the task that sends the --notify message, with the reason if an attempt failed."""
    notifier = session.find(endpoints.task(notify_task), TaskDetail) if notify_task else None
    if notifier is None:
        return ""
    errors = [attempt.stderr_tail.strip() for attempt in notifier.attempts if attempt.exit_code]
    reason = notifier.reason
    if errors and notifier.state != "succeeded":
        reason = errors[-1].rpartition("\n")[2]
    return f"task {short_reference(notifier)}, {notifier.state.replace('_', ' ')}" + (f": {reason}" if reason else "")


def _definition_fields(task: TaskDetail) -> list[tuple[str, str]]:
    """Return (label, text) pairs for what a task runs and needs. Fields with empty text are not printed."""
    is_hidden = not task.type  # The [api] read setting hides the details of other users' tasks.
    command_label = {"command": "command", "http": "calls", "notify": "built in", "": "command"}.get(
        task.type, "handler"
    )
    command_text = task.shell or shlex.join(task.argv).replace("'{}'", "{}") or task.type or task.command
    if task.http:
        command_text = f"{task.http.get('method', 'POST')} {task.http.get('url')}"
    has_params = task.params is not None
    implied_constraints = ("files", f"software.{task.software}")
    return [
        ("name", task.name),
        (command_label, command_text),
        ("sweep", pairs_text({name: value for name, value in (task.array_spec or {}).items() if value})),
        ("progress", progress_text(task)),
        ("printed", ", ".join(f"{name}={metric_text(float(value))}" for name, value in task.metrics.items())),
        ("time left", f"about {duration_text(task.time_left)}" if task.time_left else ""),
        ("index", f"{task.index} of {task.sweep or task.array}" if task.array else ""),
        ("Slurm job", str(task.job_number or "")),
        ("parameters", _truncate(pairs_text(task.parameters))),
        ("item", _truncate(task.item or "")),
        ("after", _truncate(", ".join(task.after))),
        ("params", _truncate(json.dumps(task.params, ensure_ascii=False)) if has_params else ""),
        ("directory", task.cwd or task.submit_dir),
        ("project", _project_text(task.project)),
        ("data", _truncate(", ".join(task.data))),
        ("input", _input_text(task)),
        ("software", task.software),
        ("variables", pairs_text(task.env)),
        ("secrets", pairs_text(task.secrets)),
        ("queue", task.queue + ("" if is_hidden else f", priority {task.priority}")),
        ("limits", ", ".join(task.limits)),
        ("owner", task.owner),
        ("labels", pairs_text(task.labels)),
        ("needs", amounts_text(task.resources)),
        ("exclusive", "takes its whole worker" if task.exclusive else ""),
        (
            "interactive",
            ", ".join(filter(None, ("has a terminal" if task.terminal else "", "has a port" if task.port else ""))),
        ),
        ("only where", ", ".join(text for text in task.constraints if text not in implied_constraints)),
        ("returns", _truncate(", ".join(task.fetch))),
        ("each gets", _truncate(", ".join(task.send_each))),
        ("inputs/", "the files returned by its prerequisites" if task.after_files else ""),
        ("resumes", "in the same directory, with all its files" if task.resume else ""),
        ("exec of", task.exec_of or ""),
        ("retry of", task.retry_of or ""),
        ("retried as", task.retried_as or ""),
    ]


def _project_text(project: Json | None) -> str:
    """Describe a task's --project: the directory where the command starts, and which packages it gets."""
    if project is None:
        return ""
    text = f"starts in {project.get('directory') or 'its root'}"
    if not project.get("environment"):
        return f"{text}, without packages"
    source = " from its wheelhouse" if project.get("wheelhouse") else ""
    packages = plural(project.get("packages", 0), "package")
    conda = " in a conda environment" if project.get("glibc") else ""
    pythons = f", for Python {' or '.join(project['pythons'])}" if project.get("pythons") else ""
    return f"{text}, with {packages}{source}{conda}{pythons}"


def _timing_fields(task: TaskDetail, now_utc: float) -> list[tuple[str, str]]:
    """Return (label, text) pairs for a task's timestamps, retries and outcome."""
    retries_text = f"up to {plural(task.retries, 'time')}" if task.retries else ""
    if task.inherits_retries and not task.retries and task.finished is None:
        retries_text = "as its service declares"
    return [
        ("submitted", instant_text(task.submitted, now_utc)),
        ("not before", instant_text(task.not_before, now_utc)),
        ("delay", f"{duration_text(task.delay)} after its dependencies" if task.delay else ""),
        ("must start by", instant_text(task.deadline, now_utc)),
        ("next try", instant_text(task.due, now_utc) if task.finished is None else ""),
        ("finished", instant_text(task.finished, now_utc)),
        ("took", duration_text(elapsed_s(task, now_utc))),
        ("checkpoint", _checkpoint_text(task, now_utc)),
        ("warning", task.progress.snapshot_problem if task.progress is not None else ""),
        ("timeout", duration_text(task.timeout) if task.timeout else ""),
        ("retries", retries_text),
        ("when lost", "fails" if task.on_lost == "fail" else ""),
        ("reason", task.reason),
        ("provisional", PROVISIONAL_TEXT if task.provisional else ""),
        ("history", _irregular_attempts_text(task)),
    ]


def _retention_fields(task: TaskDetail, now_utc: float) -> list[tuple[str, str]]:
    """Return (label, text) pairs for how long a finished task stays listed, and the status of its stored files."""
    listed = ""
    if task.safe_until is not None and task.retained:
        listed = "for up to a year"
    elif task.safe_until is not None and task.safe_until > now_utc:
        listed = f"until {instant_text(task.safe_until, now_utc)}"
    shown = [files for files in task.stored if task.is_finished or files.kind != "sent"]
    return [("listed", listed), *((STORED_KINDS[files.kind], _stored_text(files, task, now_utc)) for files in shown)]


def _stored_text(files: StoredFiles, task: TaskDetail, now_utc: float) -> str:
    """Describe how long one kind of a task's files remains on the schedulers, or why the files are gone.

    Files are stored at least until the task's `safe_until`. A retained task stays listed longer, and the files that it
    produced are then stored until their space is needed.
    """
    is_past_retention = task.safe_until is not None and task.safe_until < now_utc
    is_kept_longer = task.retained and files.kind != "sent"
    is_expired = is_past_retention and not is_kept_longer
    if files.deleted is not None:
        text = deletion_text(files.status, files.deleted)
    elif files.status == "missing":
        text = "deleted after finished_age_max" if is_expired else "not on any responding scheduler"
    elif task.safe_until is None or is_expired:
        text = "stored"
    elif is_past_retention:
        text = "stored until the space is needed"
    else:
        text = f"stored until {instant_text(task.safe_until, now_utc)}"
        text += ", then until the space is needed" if is_kept_longer else ""
    return f"of {plural(files.count, 'task')}: {text}" if is_array(task.id) and files.kind != "sent" else text


def _checkpoint_text(task: TaskDetail, now_utc: float) -> str:
    """For a task with --resume: describe when its last snapshot was taken."""
    if task.snapshotted is not None:
        return f"saved {instant_text(task.snapshotted, now_utc)}"
    if task.resume and task.attempts and not task.is_finished:
        return "not saved yet"
    return ""


def _input_text(task: TaskDetail) -> str:
    if task.input_file:
        return "a file"
    return size_text(task.input_bytes) if task.input_bytes else ""


def _irregular_attempts_text(task: TaskDetail) -> str:
    """Explain attempts that have the same number, are out of order, or exceed the retries. Usually empty."""
    attempts = task.attempts
    if len({attempt.number for attempt in attempts}) < len(attempts):
        # Both sides of the network partition continued from the same attempt number.
        return f"{SPLIT_BRAIN_TEXT}; the attempt at the bottom counts"
    if any(later.number < earlier.number for earlier, later in pairwise(attempts)):
        return f"{WORKER_RETURNED_TEXT}; the attempt at the bottom counts"
    runs = sum(attempt.outcome not in UNCOUNTED_OUTCOMES for attempt in attempts)
    if runs > task.retries + 1 and not task.inherits_retries:  # Instances may declare different retries.
        return f"{RETRIES_EXCEEDED_TEXT}; the attempt at the bottom counts"
    return ""


def _show_attempt(attempt: AttemptView, now_utc: float, *, with_leader: bool) -> None:
    """Print where and how one attempt ran. `with_leader` adds the leader that started it, taken from its fence."""
    outcome = attempt.outcome or ("running" if attempt.started else "waiting at the worker")
    color = {"ok": "green", "running": "cyan"}.get(outcome, None if outcome.startswith("waiting") else "red")
    location = sanitize(attempt.worker_name or str(attempt.worker))
    if with_leader:
        term, leader = attempt.fence.split(".")[:2]
        location += f", started by node {leader} in term {term}"
    click.echo(f"attempt {attempt.number} on {location}: {click.style(outcome.replace('_', ' '), fg=color)}")
    end_utc = attempt.ended or now_utc
    bound = "at most " if attempt.outcome == "lost" else ""  # A loss is detected some time after it happens.
    error = attempt.error
    fields = [
        ("origin", attempt.origin),
        ("exit code", "" if attempt.exit_code is None else str(attempt.exit_code)),
        ("signal", signal_text(attempt.signal) if attempt.signal else ""),
        ("ran for", bound + duration_text(end_utc - attempt.started) if attempt.started else ""),
        ("cpu time", duration_text(attempt.cpu_s) if attempt.cpu_s else ""),
        ("peak memory", size_text(attempt.memory_peak_bytes) if attempt.memory_peak_bytes else ""),
        ("reason", attempt.reason),
        ("directory", NEW_DIRECTORY_TEXT if attempt.missed_submit_dir else ""),
        ("leftover", _leftover_text(attempt.leftover)),
        *(("warning", text) for text in attempt.warnings),
    ]
    if error:
        fields.append(("error", f"{error.type}: {error.message}".rstrip(": ")))
        fields.append(("", error.traceback.rstrip()))
    print_fields(((name, sanitize(value, "\n\t")) for name, value in fields), indent="  ")


def _leftover_text(leftover: LeftoverFilesView | None) -> str:
    if leftover is None or not leftover.count:
        return ""
    return f"{plural(leftover.count, 'file')} ({size_text(leftover.bytes)})" + (
        ", lost for lack of disk space" if leftover.lost else ""
    )


def _show_files(session: Session, task: TaskDetail) -> None:
    """List the command's largest files on its worker, or print why they cannot be listed."""
    last = task.attempts[-1]
    if task.type != "command" or (last.leftover is None and last.outcome == "ok"):
        return
    try:
        listing = session.read(endpoints.directory(task.id), DirectoryListing, Deadline(LISTING_TIMEOUT_S))
    except (TaskdError, TimeoutError) as error:
        if last.leftover is not None and last.leftover.count:
            _show_block("files", error.message if isinstance(error, TaskdError) else "listing them timed out")
        return
    lines = [f"{size_text(file.bytes):>8}  {sanitize(file.name)}" for file in listing.files[:FILES_SHOWN_MAX]]
    if listing.count > len(lines):
        lines.append(f"and {listing.count - len(lines):,} more")
    if lines:
        _show_block(f"files on {sanitize(listing.worker_name)}", "\n".join(lines))
        note(f"to download files: taskd fetch {short_reference(task)} PATTERN")


def _show_tails(task: TaskDetail) -> None:
    """Print the last TAIL_LINES lines of stdout and stderr of the latest attempt."""
    last = task.attempts[-1]
    streams = ("stdout", last.stdout_tail, last.stdout_bytes), ("stderr", last.stderr_tail, last.stderr_bytes)
    for stream, tail, size_bytes in streams:
        lines = tail.removesuffix("\n").split("\n")
        if lines != [""]:
            is_truncated = size_bytes > len("\n".join(lines[-TAIL_LINES:]).encode()) + 1
            _show_block(stream + (", its end" if is_truncated else ""), "\n".join(lines[-TAIL_LINES:]))


def _show_block(heading: str, text: str) -> None:
    click.echo(f"{heading}:")
    for line in text.split("\n"):
        click.echo(f"  {sanitize(line, TAB)}")


def _truncate(text: str) -> str:
    return (
        text if len(text) <= VALUE_CHARS_MAX else text[:VALUE_CHARS_MAX] + f"… ({len(text):,} characters; see --json)"
    )
