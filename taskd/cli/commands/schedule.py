"""taskd schedule: recurring tasks, on a cron pattern or at an interval."""

import glob
import json
import os
import shlex
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import date, datetime
from functools import cache
from typing import Any, ClassVar

import click
import msgspec

from taskd.cli.arrays import NEW_FILES_ADVICE
from taskd.cli.commands.submit import read_submission, submission_options
from taskd.cli.files import warn_about_missing_files
from taskd.cli.grouped_help import GroupedCommand
from taskd.cli.output import (
    duration_text,
    instant_text,
    json_text,
    note,
    print_fields,
    print_json,
    print_table,
    sanitize,
    short,
    state_text,
    warn,
)
from taskd.cli.parameters import DURATION
from taskd.cli.prepared_submission import PreparedSubmission
from taskd.cli.session import Session, parse_response, pass_session
from taskd.cli.submission import SubmissionOptions, encode_json, to_usage_error
from taskd.client import endpoints
from taskd.client.draft import TaskDraft
from taskd.client.errors import ApiError
from taskd.client.request import Json
from taskd.client.zone import default_zone, local_zone
from taskd.schema.schedules import ScheduleList, ScheduleRequest, ScheduleView
from taskd.schema.tasks import Accepted
from taskd.util.formats.values import format_instant

EXAMPLE = "taskd schedule add nightly --cron '30 2 * * *' -- /srv/backup.sh"
FILE_FIELDS = {"send", "send_each", "data", "project"}

_local_zone = cache(local_zone)  # `taskd schedule list` needs the zone for each schedule.
_owner_option = click.option("--owner", default="", metavar="USER", help="The schedule's owner. For administrators.")
_json_option = click.option("--json", "as_json", is_flag=True, help="Print the response as JSON.")


def _schedule_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds the NAME argument, the --owner option and the session to a single-schedule command."""
    return click.argument("name")(_owner_option(pass_session(function)))


@click.group("schedule")
def schedule() -> None:
    """Run tasks every night, every hour, or at any other times."""


class AddCommand(GroupedCommand):
    """Parses `schedule add`: the name comes first, and the command follows the options, as in `taskd submit`."""

    COMMON = ("cron", "every", "zone", "missed", "overlap", "send", "fetch", "shell", "env")
    GROUPS: ClassVar = {"Timing": ("cron", "every", "zone", "missed", "overlap"), **GroupedCommand.GROUPS}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Pass the leading NAME as a hidden option, because click stops reading options at the first argument."""
        if args and not args[0].startswith("-"):
            args = [f"--schedule={args[0]}", *args[1:]]
        return super().parse_args(ctx, args)


@schedule.command(
    "add",
    cls=AddCommand,
    context_settings={"allow_interspersed_args": False},
    options_metavar="NAME [OPTIONS]",
    epilog="""\b
Examples:
  taskd schedule add nightly --cron '30 2 * * *' -- /srv/backup.sh
  taskd schedule add poll --every 15m --send poll.py -- python3 poll.py
  taskd schedule add report --cron '0 7 * * mon-fri' --from-toml report.toml

\b
A pattern is: minute, hour, day of the month, month, day of the week.
An existing schedule is replaced; without a command, only its timing changes.

\b
Files and lists are read once, when you add the schedule, so --each takes no
file patterns. Download a run's results with `taskd fetch NAME`.""",
)
@click.option("--schedule", "called", hidden=True)
@click.option("--cron", metavar="PATTERN", help="When it runs, such as '30 2 * * *' for 02:30 every night.")
@click.option("--every", type=DURATION, metavar="TIME", help="Run it at this interval, such as 15m.")
@click.option("--zone", metavar="ZONE", help="Time zone of --cron, such as Europe/Berlin. Default: this machine's.")
@click.option(
    "--missed",
    type=click.Choice(["last", "none"]),
    help="After downtime, start the last missed run (default), or none.",
)
@click.option(
    "--overlap",
    type=click.Choice(["skip", "allow"]),
    help="Skip a run if the last one has not finished (default), or allow it.",
)
@submission_options
@_owner_option
@pass_session
def add(
    session: Session,
    *,
    called: str | None,
    owner: str,
    cron: str | None,
    every: float | None,
    zone: str | None,
    missed: str | None,
    overlap: str | None,
    submission: SubmissionOptions,
    options: TaskDraft,
) -> None:
    """Add a schedule, or replace it."""
    if not called:
        raise click.UsageError(f"the schedule needs a name. Example: {EXAMPLE}")
    _check_timing(cron, every, zone)

    existing = session.find(endpoints.schedule("GET", called, owner), ScheduleView)
    options = options._replace(parent=None)  # The leader starts the runs, not the task that adds the schedule.
    inherited = TaskDraft(submit_dir=options.submit_dir, umask=options.umask)
    has_submission = any(submission) or options != inherited
    prepared = PreparedSubmission(())
    has_files = False
    if existing is not None and not has_submission:
        body = _to_request_body(existing)  # Keep the schedule's tasks, and change only its timing.
    else:
        timing_arguments = ["--cron", cron] if cron is not None else ["--every", f"{every:.15g}s"]
        timing_arguments += ["--zone", zone] if zone else []
        verb = shlex.join(["schedule", "add", called, *timing_arguments])
        prepared = read_submission(session, submission, options, verb=verb, is_scheduled=True)
        warn_about_missing_files(prepared.missing)
        tasks = list(prepared.documents())
        zone = zone or default_zone(has_cron=cron is not None)
        body = {"tasks": tasks if prepared.is_batch else {"name": called, **tasks[0]}}
        has_files = any(task.keys() & FILE_FIELDS for task in tasks)
    timing_fields = {"cron": cron or "", "every": every or 0.0, "zone": zone, "missed": missed, "overlap": overlap}
    body.update((field, value) for field, value in timing_fields.items() if value is not None)

    try:
        view = parse_response(
            prepared.submit(session, endpoints.schedule("PUT", called, owner, encode_json(body))), ScheduleView
        )
    except ApiError as error:
        error.field = (error.field or "").removeprefix("tasks").lstrip(".")
        raise to_usage_error(error, names=prepared.names) from None

    _print_added(called, owner, view, existing)
    if has_files or submission.each_line:
        warn(f"every run uses your {'files' if has_files else 'lines'} as they are now. {NEW_FILES_ADVICE}")
    elif pattern := _guess_expanded_glob(submission.command):
        warn(
            sanitize(f"every run uses only these file names. If you typed {pattern}, put the command in --shell '...'")
        )
    _warn_if_origin_changed(existing, view)


def _check_timing(cron: str | None, every: float | None, zone: str | None) -> None:
    """Raise UsageError unless --cron, --every and --zone are consistent."""
    if (cron is None) == (every is None):
        raise click.UsageError(f"specify either --cron or --every. Example: {EXAMPLE}")
    if every is not None and every < 1:
        raise click.UsageError("--every: the shortest interval is one second")
    if every is not None and zone is not None:
        raise click.UsageError("--zone is only for --cron, because --every counts elapsed time")


def _print_added(name: str, owner: str, view: ScheduleView, previous: ScheduleView | None) -> None:
    replaced = f" (replaces {_timing_text(previous)})" if previous else ""
    schedule_arguments = shlex.join([name, "--owner", owner]) if owner else name
    status = (
        f"still paused: taskd schedule resume {schedule_arguments}"
        if view.paused
        else f"next run {_next_run_text(view)}"
    )
    click.echo(f"{name}: {_timing_text(view)}{replaced}; {status}")


def _guess_expanded_glob(arguments: Sequence[str]) -> str:
    """Return a glob such as in/*.csv that the user's shell appears to have expanded into these arguments, or "".

    The user should be warned, because a schedule with an expanded glob would never see new files. The heuristic is that
    the arguments list every file with one directory and suffix.
    """
    file_counts = Counter(
        (os.path.dirname(argument), os.path.splitext(argument)[1])
        for argument in arguments[1:]
        if os.path.isfile(argument)
    )
    for (directory, suffix), count in file_counts.items():
        if count > 1 and set(glob.glob(os.path.join(glob.escape(directory), f"*{suffix}"))) <= set(arguments):
            return os.path.join(directory, f"*{suffix}")
    return ""


@schedule.command("list")
@_json_option
@pass_session
def list_schedules(session: Session, *, as_json: bool) -> None:
    """List your schedules; as an administrator, those of all users."""
    schedules = session.read(endpoints.schedules(), ScheduleList).schedules
    if as_json:
        print_json(schedules)
        return
    last_states = ["skipped" if schedule.skipped else state_text(schedule.last_state) for schedule in schedules]
    rows = [
        [
            sanitize(schedule.name),
            _timing_text(schedule),
            _next_run_short_text(schedule),
            last,
            sanitize(schedule.owner),
        ]
        for schedule, last in zip(schedules, last_states, strict=True)
    ]
    if not rows:
        note(f"there are no schedules yet. Example: {EXAMPLE}")
    column_count = 5 if len({schedule.owner for schedule in schedules}) > 1 else 4  # with or without OWNER
    print_table(
        ["NAME", "WHEN", "NEXT", "LAST", "OWNER"][:column_count],
        [row[:column_count] for row in rows],
        flexible=["WHEN"],
    )
    for schedule in schedules:
        _warn_if_stalled(schedule)


@schedule.command("show")
@_json_option
@_schedule_options
def show(session: Session, *, name: str, owner: str, as_json: bool) -> None:
    """Show a schedule, and what it submits."""
    schedule = session.read(endpoints.schedule("GET", name, owner), ScheduleView)
    if as_json:
        print_json(schedule)
        return
    last = (
        f"{instant_text(schedule.last)}  {state_text(schedule.last_state)}  {short(schedule.last_id)}"
        if schedule.last
        else "-"
    )
    skipped = f"{instant_text(schedule.skipped)}: {sanitize(schedule.skipped_reason)}" if schedule.skipped else ""
    tasks = schedule.tasks if isinstance(schedule.tasks, list) else [schedule.tasks]
    tasks = [{**task, "notify": "(hidden)"} if task.get("notify") else task for task in tasks]
    print_fields(
        [
            ("name", sanitize(schedule.name)),
            ("owner", sanitize(schedule.owner)),
            ("when", _timing_text(schedule)),
            ("next", _next_run_text(schedule)),
            ("last", last),
            ("skipped", skipped),
            ("missed", schedule.missed),
            ("overlap", schedule.overlap),
            ("origin", schedule.origin),
            ("submits", "\n".join(json_text(task) for task in tasks)),
        ]
    )
    _warn_if_stalled(schedule)


@schedule.command("pause")
@_schedule_options
def pause(session: Session, *, name: str, owner: str) -> None:
    """Stop starting runs until `taskd schedule resume`."""
    _set_paused(session, name, owner, is_paused=True)
    click.echo(f"{name} is paused")


@schedule.command("resume")
@_schedule_options
def resume(session: Session, *, name: str, owner: str) -> None:
    """Resume starting runs. Runs missed during the pause are skipped."""
    click.echo(f"{name}: next run {_next_run_text(_set_paused(session, name, owner, is_paused=False))}")


def _set_paused(session: Session, name: str, owner: str, *, is_paused: bool) -> ScheduleView:
    """Pause or resume a schedule, and return the updated view. Warns when resuming a schedule that taskd paused."""
    schedule = session.read(endpoints.schedule("GET", name, owner), ScheduleView)
    body = json.dumps({**_to_request_body(schedule), "paused": is_paused}).encode()
    changed = session.read(endpoints.schedule("PUT", name, schedule.owner, body), ScheduleView)
    _warn_if_origin_changed(schedule, changed)
    if not is_paused and (reason := schedule.paused_reason):
        show_command = f"taskd schedule show {name} --owner {schedule.owner}"
        warn(
            sanitize(
                f"{name} was paused, because {reason}. It now runs with your access, so check its tasks: {show_command}"
            )
        )
    return changed


def _to_request_body(schedule: ScheduleView) -> Json:
    """Return a PUT request body that would leave this schedule unchanged."""
    fields = msgspec.structs.asdict(schedule)
    return {name: fields[name] for name in ScheduleRequest.__struct_fields__}


def _warn_if_origin_changed(previous: ScheduleView | None, updated: ScheduleView) -> None:
    """Warn if saving a schedule from a worker's machine changed its origin.

    The origin is the kind of machine that tasks come from. Some workers run only tasks from a scheduler's machine.
    """
    if previous is not None and previous.origin != updated.origin:
        warn(
            f"{updated.name} now has the origin worker, because this machine has only the worker key, and some "
            "workers may reject its tasks. To undo that, remove the schedule and add it on a scheduler's machine"
        )


@schedule.command("remove")
@_schedule_options
def remove(session: Session, *, name: str, owner: str) -> None:
    """Remove a schedule. Tasks that it already started continue."""
    session.call(endpoints.schedule("DELETE", name, owner))
    click.echo(f"removed {name}")


@schedule.command("run")
@_json_option
@_schedule_options
def run(session: Session, *, name: str, owner: str, as_json: bool) -> None:
    """Start a run now, and print its task IDs."""
    ids = session.read(endpoints.run_schedule(name, owner), Accepted).ids
    if as_json:
        print_json({"ids": ids})
        return
    for task_id in ids:
        click.echo(task_id)


def _timing_text(schedule: ScheduleView) -> str:
    """Format a schedule's interval or cron pattern, with its time zone unless that is the local one."""
    if not schedule.cron:
        return f"every {duration_text(schedule.every)}"
    return schedule.cron if schedule.zone == _local_zone() else f"{schedule.cron}, {schedule.zone}"


def _next_run_short_text(schedule: ScheduleView) -> str:
    """Format the next run in local time, such as "in 12m" or "tomorrow 02:30"."""
    if schedule.next is None:
        return _next_run_text(schedule)
    if (remaining_s := schedule.next - time.time()) < 3600:
        return f"in {duration_text(remaining_s)}"
    next_run = datetime.fromtimestamp(schedule.next)
    day = {0: "today", 1: "tomorrow"}.get((next_run.date() - date.today()).days, str(next_run.date()))
    return f"{day} {next_run:%H:%M}"


def _next_run_text(schedule: ScheduleView) -> str:
    """Format the full time of the next run in the schedule's time zone, or return "paused" or "never"."""
    from zoneinfo import ZoneInfo

    if schedule.next is None:
        return "paused" if schedule.paused else "never"
    instant = format_instant(schedule.next, ZoneInfo(schedule.zone))
    return f"{instant} (in {duration_text(schedule.next - time.time())})"


def _warn_if_stalled(schedule: ScheduleView) -> None:
    """Warn about a schedule that is not running even though no user paused it."""
    if reason := schedule.paused_reason:
        show_command = f"taskd schedule show {schedule.name} --owner {schedule.owner}"
        warn(sanitize(f"{schedule.name} was paused, because {reason}. Check it before you resume it: {show_command}"))
    if schedule.last and schedule.last > time.time() + 3600:
        warn(f"{schedule.name}: its last run is in the future. If the clocks are right now, pause it, then resume it")
