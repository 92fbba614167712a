"""Converts the options of submit and run into task JSON."""

import functools
import json
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import click

from taskd.cli.files import check_command, open_input
from taskd.cli.grouped_help import TaskOption
from taskd.cli.output import note, sanitize, warn
from taskd.cli.parameters import (
    AMOUNT,
    BACKOFF,
    DURATION,
    INSTANT,
    PAIR,
    QUANTITY,
    SECRET,
    SIZE,
    VARIABLE,
    JsonDocument,
    integer_type,
    reject_conflicting_pairs,
)
from taskd.cli.prepared_submission import PreparedSubmission
from taskd.cli.selection import parse_reference_list, parse_references
from taskd.cli.session import Session
from taskd.client import endpoints
from taskd.client.arrays import may_select_several
from taskd.client.directory import current_directory, current_umask
from taskd.client.draft import TaskDraft
from taskd.client.errors import ApiError
from taskd.client.ids import new_id
from taskd.client.request import Json
from taskd.client.windows import IS_WINDOWS, worker_path
from taskd.errors import ConfigError
from taskd.util.formats.limits import RETRIES_MAX
from taskd.util.system.running_task import parent_field

Function = Callable[..., Any]


class SubmissionOptions(NamedTuple):
    """The raw options that specify what to run and how many times. `submission_options` declares them."""

    command: tuple[str, ...] = ()
    shell: str | None = None
    task_type: str | None = None
    params: JsonDocument | None = None
    url: str | None = None
    http_method: str | None = None
    http_header: tuple[tuple[str, str], ...] = ()
    from_json: str | None = None
    from_toml: str | None = None
    each: tuple[str, ...] = ()
    numbers: str | None = None
    each_line: str | None = None
    null: bool = False
    max_concurrent: int | None = None
    max_failures: int | None = None

    @property
    def reads_stdin(self) -> bool:
        """Whether the tasks, their params or the items of their sweep come from standard input."""
        if self.params is not None and self.params.is_from_stdin:
            return True
        return "-" in (self.from_json, self.from_toml, self.each_line)


def _grouped_option(*names: str, **settings: Any) -> Callable[[str], Callable[[Function], Function]]:
    """Like `click.option`, for an option whose help group is assigned later."""
    return lambda group: click.option(*names, cls=TaskOption, group=group, **settings)


# The task options, by help group. Each sets the TaskDraft field of the same name. None has a default, because the
# daemon applies the defaults.
_OPTIONS = {
    "Files and variables": (
        _grouped_option(
            "--project", is_flag=True, default=None, help="Send this project, and install its Python packages."
        ),
        _grouped_option(
            "--send",
            multiple=True,
            metavar="PATH",
            help="Copy a file or directory to the worker. In a sweep, --send {NAME} gives each task its own file.",
        ),
        _grouped_option(
            "--data", multiple=True, metavar="PATH", help="Copy large, read-only input once to each machine."
        ),
        _grouped_option(
            "--fetch",
            multiple=True,
            metavar="PATTERN",
            help="Bring matching files back, for example 'out/*.csv'. Links become copies.",
        ),
        _grouped_option("--input", metavar="FILE", help="Pass this file as standard input; use - for a pipe."),
        _grouped_option("--cwd", metavar="DIR", help="Working directory on the worker. Default: yours or a new one."),
        _grouped_option(
            "-e",
            "--env",
            multiple=True,
            type=VARIABLE,
            help="Set an environment variable; KEY alone copies yours. For passwords use --secret.",
        ),
        _grouped_option(
            "--secret",
            "secrets",
            multiple=True,
            type=SECRET,
            help="Pass a secret that is stored on the worker: VARIABLE=NAME, or NAME.",
        ),
    ),
    "Where": (
        _grouped_option("--cpus", type=QUANTITY, metavar="N", help="CPUs to reserve."),
        _grouped_option("--memory", type=SIZE, metavar="SIZE", help="Memory to reserve, such as 2GiB."),
        _grouped_option("--gpus", type=QUANTITY, metavar="N", help="GPUs to reserve: 1, 2, or a fraction such as 0.5."),
        _grouped_option("--resource", "resources", multiple=True, type=AMOUNT, help="Another resource to reserve."),
        _grouped_option(
            "--exclusive", is_flag=True, default=None, help="Run alone on a worker, with all its CPUs and GPUs."
        ),
        _grouped_option("--software", metavar="NAME", help="Use a named environment or container on the worker."),
        _grouped_option(
            "--constraint",
            "constraints",
            multiple=True,
            metavar="TEXT",
            help="Choose workers by label, for example distro=debian or arch!=arm64.",
        ),
    ),
    "When": (
        _grouped_option(
            "--after",
            multiple=True,
            metavar="ID",
            help="Start after this task succeeds. Use any:ID for any outcome, or failed:ID for no success.",
        ),
        _grouped_option(
            "--after-files",
            is_flag=True,
            default=None,
            help="Put the files returned by the --after tasks into inputs/.",
        ),
        _grouped_option("--queue", metavar="NAME", help="Put the task into this queue."),
        _grouped_option(
            "--limit",
            "limits",
            multiple=True,
            metavar="NAME:N",
            help=(
                "Run at most N tasks with this limit concurrently, for example matlab:5. "
                "own/NAME counts only your tasks."
            ),
        ),
        _grouped_option("--priority", type=int, metavar="N", help="Order your own tasks: highest first. Default: 0."),
        _grouped_option(
            "--delay", type=DURATION, metavar="TIME", help="Wait this long first; with --after, after those tasks."
        ),
        _grouped_option(
            "--at", type=INSTANT, metavar="WHEN", help='Start at this time: 03:00, "tomorrow 09:00", ISO 8601.'
        ),
        _grouped_option(
            "--deadline", type=DURATION, metavar="TIME", help="Give up if the task has not started in time."
        ),
    ),
    "When it fails": (
        _grouped_option(
            "--timeout",
            type=DURATION,
            metavar="TIME",
            help="Stop the task after this long, for example 90m. HTTP calls default to 10m; 0 means no limit.",
        ),
        _grouped_option(
            "--grace",
            type=DURATION,
            metavar="TIME",
            help="Time between SIGTERM and SIGKILL, at most 1h. Default: 5s, or 1m with --resume.",
        ),
        _grouped_option(
            "--retries", type=integer_type(RETRIES_MAX), metavar="N", help="Retry a failed task up to N times."
        ),
        _grouped_option(
            "--resume",
            is_flag=True,
            default=None,
            help="Let each attempt and retry continue with all files from the previous one, on any machine.",
        ),
        _grouped_option(
            "--backoff", type=BACKOFF, metavar="TIME", help="Time before a retry: 5s, or initial=1s,factor=2,max=5m."
        ),
        _grouped_option(
            "--on-lost", type=click.Choice(["retry", "fail"]), help="What to do if the task's worker is lost."
        ),
    ),
    "To find it again": (
        _grouped_option("--name", help="Name the task. You can use the name in place of its ID."),
        _grouped_option(
            "-l",
            "--label",
            "labels",
            multiple=True,
            type=PAIR,
            callback=reject_conflicting_pairs,
            help="A label to find the task by.",
        ),
        _grouped_option(
            "--notify", is_flag=True, default=None, help="Notify you when the task finishes, or a scheduled run fails."
        ),
    ),
}
_PAIR_OPTIONS = ("env", "resources", "secrets", "labels")  # Repeatable KEY=VALUE options.
PAST_S_MIN = 60.0
SECRET_NAME_SUFFIXES = ("PASSWORD", "PASSWD", "SECRET", "TOKEN", "API_KEY", "ACCESS_KEY", "SECRET_KEY")
# Fields whose option has a different name. Only some commands have these options.
_OPTION_BY_FIELD = {
    "argv": "CMD",
    "type": "--type",
    "http": "--http",
    "http.method": "--http-method",
    "http.headers": "--http-header",
    "array.numbers": "--array",
    "array.names": "--each",
    "array.packed": "--each or --each-line",
    "array.max_concurrent": "--max-concurrent",
    "array.max_failures": "--max-failures",
    "input_file": "--input",
    "send_each": "--send",
    "per_task_archives": "--send",
}


def task_options(function: Function) -> Function:
    """Decorator that adds all task options. The command receives them as a TaskDraft in `options`."""

    @functools.wraps(function)
    def command(*args: Any, **kwargs: Any) -> Any:
        task = _pop_task_options(kwargs)
        task = with_notify_address(_with_worker_paths(task))
        _suggest_secrets(task.env or {})
        _warn_about_ineffective_options(task, is_command=not kwargs.get("task_type"))
        task = task._replace(submit_dir=current_directory(), umask=current_umask(), parent=parent_field().get("parent"))
        return function(*args, options=task, **kwargs)

    wrapped: Function = command
    for group, options in reversed(_OPTIONS.items()):
        for option in reversed(options):
            wrapped = option(group)(wrapped)
    return wrapped


def _pop_task_options(kwargs: dict[str, Any]) -> TaskDraft:
    """Remove the task options from the arguments that Click passes to a command, and return them."""
    fields: dict[str, Any] = {}
    for option in click.get_current_context().command.params:
        if isinstance(option, TaskOption) and option.name:
            value = kwargs.pop(option.name)
            if value not in (None, ()):
                fields[option.name] = dict(value) if option.name in _PAIR_OPTIONS else value
    return TaskDraft(**fields)


def _with_worker_paths(task: TaskDraft) -> TaskDraft:
    """Return the task with `fetch` and `cwd` converted to worker paths. Raises UsageError for a pattern in `send`."""
    if task.fetch:
        task = task._replace(fetch=[worker_path(pattern, "--fetch") for pattern in task.fetch])
    for path in task.send or ():
        if "*" in path and not os.path.exists(path):
            raise click.UsageError(
                "--send takes one file or directory, not a pattern: repeat it, or send the directory"
            )
    if task.cwd and IS_WINDOWS:
        return task._replace(cwd=worker_path(task.cwd, "--cwd"))
    if task.cwd and not task.has_files:  # If the task has files, `cwd` is relative to them.
        return task._replace(cwd=os.path.abspath(task.cwd))
    return task


def _warn_about_ineffective_options(task: TaskDraft, *, is_command: bool) -> None:
    """Warn about options that are valid, but will not do what the user probably expects."""
    if task.backoff is not None and is_command and not task.retries:
        warn("--backoff has no effect without --retries")
    if task.name == "last":
        warn("other commands interpret `last` as your latest task, so they will find this task only by its ID")
    if isinstance(task.at, float) and 0 < task.at < time.time() - PAST_S_MIN:
        warn("the time of --at has passed, so the task may start immediately")


def _suggest_secrets(variables: Mapping[str, str]) -> None:
    """Recommend --secret for each --env variable whose name or value looks like a password."""
    if not variables:
        return
    from taskd.util.formats.urls import redact_password  # Its patterns take time to compile.

    for name, value in variables.items():
        if name.upper().endswith(SECRET_NAME_SUFFIXES) or redact_password(value) != value:
            note(
                sanitize(f"--env {name} is stored with the task, and administrators see it. For passwords use --secret")
            )


def with_notify_address(task: TaskDraft) -> TaskDraft:
    """Replace `notify = true` with the user's configured notification address. Raises UsageError."""
    if task.notify is None:
        return task
    from taskd.client.user_settings import notify_address

    try:
        return task._replace(notify=notify_address(task.notify))
    except ConfigError as error:
        raise click.UsageError(f"--notify: {error.message}") from None


def with_resolved_dependencies(session: Session, draft: TaskDraft, *, has_key: bool = False) -> TaskDraft:
    """Return the draft with full IDs in `after`.

    This is needed because `last` could refer to another task when the request is retried. With an idempotency key,
    the first request decides that, so `last` and names are sent as written: another ID would be a conflict.
    """
    conditions = []
    for argument in draft.after or ():
        for text in parse_reference_list(argument):
            task = re.sub(r"^\w+:", "", text)
            kind = text.removesuffix(task)
            if kind not in ("", "any:", "failed:"):
                forms = f"--after {task}, --after any:{task} or --after failed:{task}"
                raise click.UsageError(f"--after {text}: unknown condition; use {forms}")
            for reference in parse_references([task]):
                is_kept = has_key and not may_select_several(reference)
                conditions += [kind + name for name in ([reference] if is_kept else session.resolve_ids([reference]))]
    return draft._replace(after=conditions) if conditions else draft


def prepare_submission(
    session: Session, tasks: Sequence[TaskDraft], *, to: str = "", directory: str = "", input_path: str | None = None
) -> PreparedSubmission:
    """Check the tasks' commands, and replace their paths with archives. Raises UsageError, TaskdError, OSError.

    Args:
        session: The connection to the daemon.
        tasks: The tasks, with all their options.
        to: The value of --to.
        directory: The directory that the tasks' paths are relative to.
        input_path: The standard input file for all tasks, overriding their own.
    """
    if to and not any(task.fetch for task in tasks):
        raise click.UsageError("--to requires --fetch: specify the files, as in --fetch '*.csv'")
    stdin = open_input(input_path) if input_path else None
    needs_packing = any(task.has_files or task.input is not None for task in tasks)
    if stdin is None and not needs_packing:
        return PreparedSubmission(tasks, missing=[file for task in tasks for file in check_command(session, task)])
    from taskd.cli.sending import pack_files

    return pack_files(session, tasks, to, directory, stdin)


def to_option(function: Function) -> Function:
    """Decorator that adds --to. The command passes its value to `prepare_submission`."""
    text = "Save the --fetch files in this directory. In a sweep, DIR can contain {#} and {NAME}."
    return click.option("--to", default="", metavar="DIR", help=text)(function)


def encode_task(task: Json) -> bytes:
    """Encode a task as JSON, generating an ID if it has none."""
    return encode_json({"id": new_id(), **task})


def encode_json(document: Any, name: str = "") -> bytes:
    """Encode tasks or params as JSON. Raises UsageError for NaN and infinity, giving their path within `name`."""
    try:
        text = json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except TypeError, ValueError:  # NaN, or a TOML date. Only these justify the cost of importing msgspec.
        from taskd.util.formats.json_form import to_json

        try:
            return to_json(document, name)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
    return text.encode()


def read_json_objects(source: str, example: str) -> Iterator[Json]:
    """Yield the objects in a file that holds a JSON list or JSON Lines. Raises UsageError."""
    location = "the list"
    try:
        with click.open_file(source, encoding="utf-8-sig") as file:
            lines = ((position, line) for position, line in enumerate(file, 1) if line.strip())
            first_line_number, first = next(lines, (1, ""))
            is_list = first.lstrip().startswith("[")
            items = json.loads(first + file.read()) if is_list else chain([first], file)
            for position, item in enumerate(items, 1 if is_list else first_line_number):
                if is_list:
                    location = f"task {position}"
                    document = item
                elif item.strip():
                    location = f"line {position}"
                    document = json.loads(item)
                else:
                    continue
                if not isinstance(document, dict):
                    raise click.UsageError(f"{source}: {location} is not an object such as {example}")
                yield document
    except UnicodeDecodeError as error:
        raise click.UsageError(f"{source} is not UTF-8 text: {error}") from None
    except ValueError as error:
        raise click.UsageError(f"{source}: {location} is not JSON: {error}") from None


def encode_batches(tasks: Iterable[Json]) -> Iterator[bytes]:
    """Encode tasks as JSON lists of bounded size. Raises UsageError for a task that is too large."""
    is_linked = False

    def encoded() -> Iterator[bytes]:
        """Encode the tasks one by one, and set `is_linked` as soon as a task depends on another task of the list."""
        nonlocal is_linked
        for task in tasks:
            is_linked = is_linked or _depends_on_same_request(task)
            yield encode_task(task)

    try:
        for _, body in endpoints.batch_bodies(encoded(), lambda: is_linked):
            yield body
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _depends_on_same_request(task: Json) -> bool:
    """Whether a task depends on another task in the same request, which `after` references with @."""
    after = task.get("after")
    return isinstance(after, list | tuple) and any(str(text).startswith(("@", "any:@", "failed:@")) for text in after)


def to_usage_error(error: ApiError, accepted_count: int = 0, names: Sequence[str] = ()) -> Exception:
    """Convert an API rejection into an error that refers to the option instead of the API field.

    `accepted_count` is the number of tasks accepted before this batch. `names` are the task names in a TOML file.
    """
    if error.status != 400 or not error.field:
        return error
    location = ""
    field = error.field
    if field.startswith("["):
        index, _, field = field[1:].partition("]")
        location = f"task {accepted_count + int(index) + 1}: " if index.isdigit() else ""
        field = field.lstrip(".")
        if names and index.isdigit():
            return click.UsageError(f"[task.{names[int(index)]}] {field}: {error.message}")
    option_prefix = f"{_option_for_field(field)}: " if field else ""
    return click.UsageError(f"{location}{option_prefix}{error.message}")


def _option_for_field(field: str) -> str:
    """Return the command-line option that sets an API field, so that an error can name what the user typed.

    Returns the field itself if it has no option.
    """
    names = re.split(r"[.\[]", field)
    options = {param.name: max(param.opts, key=len) for param in click.get_current_context().command.params}
    known = {**options, **_OPTION_BY_FIELD}
    return known.get(".".join(names[:2])) or known.get(names[0], field)
