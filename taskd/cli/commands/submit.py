"""taskd submit: one task from the command line, or many from a file."""

import functools
import os
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from taskd.cli.arrays import array_from_options, build_grid_array
from taskd.cli.files import has_unread_input, warn_about_missing_files
from taskd.cli.grouped_help import GroupedCommand
from taskd.cli.output import note, plural, print_json, sanitize, short, warn
from taskd.cli.parameters import DOCUMENT, PAIR, integer_type, reject_conflicting_pairs
from taskd.cli.prepared_submission import PreparedSubmission
from taskd.cli.session import Session, pass_session
from taskd.cli.submission import (
    SubmissionOptions,
    encode_batches,
    encode_json,
    encode_task,
    prepare_submission,
    read_json_objects,
    task_options,
    to_option,
    to_usage_error,
    with_resolved_dependencies,
)
from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.client.draft import HttpField, TaskDraft
from taskd.client.errors import ApiError
from taskd.client.request import Json
from taskd.errors import TaskdError
from taskd.util.formats.limits import ARRAY_CONCURRENCY_MAX, ARRAY_TASKS_MAX

if TYPE_CHECKING:
    from taskd.client.files.fetched_files import FetchedFiles
    from taskd.client.files.retried_files import RetriedFiles

# How long to retry a failed submission. Retrying is idempotent, because the submission contains the task IDs.
RETRY_TIMEOUT_S = 10.0


_SUBMISSION_OPTIONS = (
    click.argument("command", nargs=-1, metavar="[--] [CMD]..."),
    click.option("--shell", metavar="LINE", help="Run a shell line, with pipes, variables or &&."),
    click.option("--type", "task_type", metavar="TYPE", help="Call the handler or the service of this type."),
    click.option(
        "--params", type=DOCUMENT, metavar="JSON", help="Parameters of the call: JSON, @FILE, or - for standard input."
    ),
    click.option("--http", "url", metavar="URL", help="Call an HTTP service."),
    click.option("--http-method", metavar="METHOD", help="The HTTP method. Default: POST."),
    click.option(
        "--http-header", multiple=True, type=PAIR, callback=reject_conflicting_pairs, help="Add an HTTP header."
    ),
    click.option("--from-json", metavar="FILE", help="Submit many tasks: a JSON list, or one JSON object per line."),
    click.option("--from-toml", metavar="FILE", help="Submit a pipeline from a TOML file."),
    click.option(
        "--each",
        multiple=True,
        metavar="NAME=VALUES",
        help="Run a sweep: each value replaces {NAME} in one task. For example 0.1,0.2 or 1-5 or '*.avi'. "
        "Repeat for all combinations.",
    ),
    click.option("--array", "numbers", metavar="N-M", help="Submit a task for each number, which replaces {}."),
    click.option("--each-line", metavar="FILE", help="Submit a task for each line, which replaces {}; - for a pipe."),
    click.option("-0", "--null", is_flag=True, help="Split --each-line at NUL characters, for find -print0."),
    click.option(
        "--max-concurrent",
        type=integer_type(ARRAY_CONCURRENCY_MAX, 1),
        metavar="N",
        help="Run at most N tasks of the sweep at the same time.",
    ),
    click.option(
        "--max-failures",
        type=integer_type(ARRAY_TASKS_MAX),
        metavar="N",
        help="Cancel the remaining tasks if more than N tasks fail.",
    ),
    task_options,
)


def submission_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds the submission options to a Click command, in the form that `read_submission` takes."""

    @functools.wraps(function)
    def command(*args: Any, **kwargs: Any) -> Any:
        submission = SubmissionOptions._make(kwargs.pop(name) for name in SubmissionOptions._fields)
        return function(*args, submission=submission, **kwargs)

    wrapped: Callable[..., Any] = command
    for option in reversed(_SUBMISSION_OPTIONS):
        wrapped = option(wrapped)
    return wrapped


def read_submission(
    session: Session,
    submission: SubmissionOptions,
    options: TaskDraft,
    *,
    to: str = "",
    verb: str = "submit",
    is_scheduled: bool = False,
    has_key: bool = False,
) -> PreparedSubmission:
    """Build the submission that the command line specifies. Raises UsageError."""
    task = with_command(options, submission, verb=verb)
    array = array_from_options(task, submission, is_scheduled=is_scheduled)
    task = task._replace(array=array, input=None)  # `prepare_submission` reads --input once for all tasks.
    if options.input == "-" and submission.reads_stdin:
        raise click.UsageError("standard input can only be read once: specify a file for --input")
    task = with_resolved_dependencies(session, task, has_key=has_key)
    if submission.from_toml is not None:
        tasks, run = _read_toml_tasks(submission.from_toml, task, is_scheduled=is_scheduled)
        steps = prepare_submission(
            session, tasks, to=to, directory=os.path.dirname(submission.from_toml), input_path=options.input
        )
        return steps._replace(is_batch=True, names=[str(step.name) for step in tasks], run=run)
    prepared = prepare_submission(session, [task], to=to, input_path=options.input)
    if submission.from_json is None:
        return prepared
    return prepared._replace(is_batch=True, json_tasks=read_json_objects(submission.from_json, '{"argv": ["true"]}'))


def _read_toml_tasks(toml: str, options: TaskDraft, *, is_scheduled: bool) -> tuple[list[TaskDraft], str]:
    """Read the tasks of a TOML file, and return them with the value of their shared `run` label.

    `options` comes from the command line. Its --send and --data paths are added to those of each task.
    """
    from taskd.cli.task_file import read_pipeline

    directory = os.path.dirname(toml)
    # Relative paths would resolve against the file's directory, so make the command-line paths absolute. The part after
    # `/./` is the name on the worker, which therefore stays as the user wrote it.
    base_directory = os.path.join(os.getcwd(), ".") if directory else ""

    def merge_paths(from_file: Sequence[str] | None, from_command_line: Sequence[str] | None) -> Sequence[str] | None:
        if from_command_line is None:
            return from_file
        added = [os.path.join(base_directory, path) for path in from_command_line]
        return added if from_file is None else [*from_file, *added]

    pipeline = read_pipeline(toml, options._replace(send=None, data=None))
    tasks = []
    for step in pipeline.steps:
        task = step.task._replace(
            send=merge_paths(step.task.send, options.send), data=merge_paths(step.task.data, options.data)
        )
        if step.each is not None:
            grid = build_grid_array(task, step.each, directory, is_scheduled=is_scheduled)
            task = task._replace(array=grid if task.array is None else task.array | grid)
        tasks.append(task)
    return tasks, pipeline.run


@click.command(
    "submit",
    cls=GroupedCommand,
    context_settings={"ignore_unknown_options": False, "allow_interspersed_args": False},
    epilog="""\b
Examples:
  taskd submit --cpus 4 --retries 3 -- make -j4 world
  taskd submit --shell 'zcat big.gz | wc -l'
  taskd submit --type gallery.tasks.resize --params '{"path": "a.jpg"}'
  taskd submit --project --each lr=0.1,0.01 --each seed=1-4 \\
      -- python train.py --lr {lr} --seed {seed}
  taskd submit --each 'video=in/*.avi' --send {video} --fetch '*.mp4' \\
      --to out --wait -- ffmpeg -i {video} {video.stem}.mp4
  seq 300 | taskd submit --each-line - --send sim.py -- python3 sim.py {}
  taskd submit --after last -- ./report.sh
  generate-tasks | taskd submit --from-json - --queue bulk --wait

\b
The command runs on any worker with capacity, in a new directory with the
files that you send. Without files, it uses your current directory if it can.
To download the --fetch files, add --wait, or run `taskd fetch` later.

\b
For the value in/a.avi, {NAME.name} is a.avi, {NAME.stem} is a, and {NAME.dir}
is in. With --each-line, these are {.name}, {.stem} and {.dir}.
Write {{NAME}} to pass {NAME} unchanged. Quoted values are taken
literally, for example --each "size='64-128','a,b'".

\b
If several tasks return the same file name, the files go into task-ID/INDEX.
With --wait, the exit code is 125 if any other file cannot be written.""",
)
@submission_options
@click.option("--idempotency-key", "key", metavar="TEXT", help="Ignore repeated submissions with this key for a day.")
@click.option("--wait", is_flag=True, help="Wait for the tasks. For one task, print its output or result.")
@to_option
@click.option("--dry-run", is_flag=True, help="Check everything and show what would be submitted.")
@click.option("--json", "as_json", is_flag=True, help="Print the response as JSON.")
@click.option("-q", "--quiet", is_flag=True, help="Print only IDs.")
@pass_session
def submit(
    session: Session,
    *,
    key: str | None,
    wait: bool,
    to: str,
    dry_run: bool,
    as_json: bool,
    quiet: bool,
    submission: SubmissionOptions,
    options: TaskDraft,
) -> int:
    """Submit tasks to run in the background, and print their IDs."""
    if to and not wait:
        raise click.UsageError(f"--to needs --wait. Or get the files later: taskd fetch ID --to {shlex.quote(to)}")
    prepared = read_submission(session, submission, options, to=to, has_key=key is not None)
    if dry_run or not (wait or quiet):
        warn_about_missing_files(prepared.missing)
    _warn_if_input_unread(submission, options)
    session.transport.retry_timeout_s = RETRY_TIMEOUT_S
    if dry_run:
        return _show_plan(session, prepared, as_json=as_json)
    if key is not None and prepared.is_batch:
        raise click.UsageError("--idempotency-key is for one task; in a file, give each task a unique `id`")
    accepted = _submit_all(session, prepared, key)
    if accepted["existing"] and key is not None:
        warn("the task was already submitted with the same key, and is not submitted again")
    elif accepted["existing"] and prepared.json_tasks is not None:
        warn(f"already submitted with the same `id`, and not submitted again: {plural(accepted['existing'], 'task')}")
    if not (as_json or quiet):
        session.retry_for(0.0)  # The task is accepted; the hints below are not worth a delay.
        _warn_about_cluster(session, accepted)
    if wait:
        if not as_json:
            click.echo("\n".join(accepted["ids"]))
        has_result = not prepared.is_batch and prepared.task.type is not None
        return wait_and_print(session, accepted["ids"], prepared, as_json=as_json, quiet=quiet, has_result=has_result)
    if as_json:
        print_json(accepted)
    else:
        _print_ids(accepted["ids"], quiet, prepared.run)
    return 0


def with_command(
    task: TaskDraft,
    submission: SubmissionOptions,
    *,
    verb: str,
    alternatives: str = "--shell, --type, --http, --from-json",
) -> TaskDraft:
    """Return `task` with the fields that define what it runs. Raises UsageError unless exactly one source is given.

    `verb` is the calling command and `alternatives` lists its options; both are used in error messages.
    """
    _check_one_source(submission, verb, alternatives)
    _check_argv(submission.command, verb)
    params = submission.params.value if submission.params is not None else None
    if params is not None and not (submission.task_type or submission.url):
        raise click.UsageError("--params requires --type or --http")
    if (submission.http_method or submission.http_header) and not submission.url:
        raise click.UsageError("--http-method and --http-header require --http")
    if submission.command:
        return task._replace(argv=submission.command)
    if submission.shell:
        return task._replace(shell=submission.shell)
    if submission.task_type:
        return task._replace(type=submission.task_type, params=params)
    if submission.url:
        target = HttpField(url=submission.url)
        if submission.http_method:
            target["method"] = submission.http_method.upper()
        if submission.http_header:
            target["headers"] = dict(submission.http_header)
        return task._replace(type="http", http=target, params=params)
    return task  # A file defines what its tasks run.


def _check_one_source(submission: SubmissionOptions, verb: str, alternatives: str) -> None:
    """Raise UsageError unless exactly one option, or a command, specifies what to run.

    `verb` (the subcommand's name) and `alternatives` are for the error message.
    """
    values = {
        "a command": submission.command,
        "--shell": submission.shell,
        "--type": submission.task_type,
        "--http": submission.url,
        "--from-json": submission.from_json,
        "--from-toml": submission.from_toml,
    }
    specified = [name for name, value in values.items() if value]
    if not specified:
        raise click.UsageError(f"No command given. Example: taskd {verb} -- hostname. Other ways: {alternatives}")
    if len(specified) > 1:
        raise click.UsageError(f"{' and '.join(specified)} cannot be combined: pass only one")


def _check_argv(command: Sequence[str], verb: str) -> None:
    """Reject a shell line or TOML file given as the program, and warn about taskd options placed after it."""
    if len(command) == 1 and _is_shell_line(command[0]):
        raise click.UsageError(
            f"{command[0]!r} would be treated as a program name. "
            f"For a shell line, use: --shell {shlex.quote(command[0])}"
        )
    if len(command) == 1 and command[0].endswith(".toml"):
        toml_verb = "submit" if verb == "run" else verb
        raise click.UsageError(
            f"{command[0]} is not a program. Use: taskd {toml_verb} --from-toml {shlex.quote(command[0])}"
        )
    if misplaced := [argument for argument in command if argument in ("--cwd", "--wait", "--send", "--fetch")]:
        note(f"{misplaced[0]} was passed to {command[0]}: put taskd's options before the command")


def _is_shell_line(argument: str) -> bool:
    """Whether an argument is a quoted shell line, as opposed to a program path that contains spaces."""
    if len(argument.split()) <= 1:
        return False
    return "/" not in argument and not os.path.isfile(argument)


def _warn_if_input_unread(submission: SubmissionOptions, options: TaskDraft) -> None:
    """Warn if a file is redirected to standard input, but the task will not get it.

    `submit` passes its input on only with `--input -`, because it often runs inside a shell's `while read` loop.
    """
    if options.input is not None or submission.reads_stdin:
        return
    is_command = bool(submission.command or submission.shell)
    if is_command and has_unread_input(sys.stdin):
        warn("the task does not get the standard input of this command. To pass it on, add --input -")


def _submit_all(session: Session, prepared: PreparedSubmission, key: str | None) -> Json:
    """Submit all tasks in as few requests as possible. If one is rejected, report how many were already submitted."""
    accepted: Json = {"ids": [], "durability": "replicated", "existing": 0}
    encode_one = encode_task if key is None else encode_json  # With an idempotency key, the daemon generates the ID.
    bodies = encode_batches(prepared.documents()) if prepared.is_batch else [encode_one(prepared.task.to_json())]
    try:
        for body in bodies:
            try:
                response = prepared.submit(session, endpoints.submit(body, key=key))
            except ApiError as error:
                raise to_usage_error(error, len(accepted["ids"]), prepared.names) from None
            accepted["ids"] += response["ids"]
            accepted["existing"] += response["existing"]
            if response["durability"] == "local":
                accepted["durability"] = "local"
    except BaseException:
        if accepted["ids"]:
            warn(f"submitted before the error: {plural(len(accepted['ids']), 'task')}; the others were not")
        raise
    if not accepted["ids"]:
        raise click.UsageError("--from-json: the file contains no tasks")
    return accepted


def _warn_about_cluster(session: Session, accepted: Json) -> None:
    """Warn if the tasks should be replicated but are not, or if no connected worker can ever run them."""
    task_id = accepted["ids"][0]
    with suppress(TaskdError):  # Best effort: the tasks are already accepted.
        standbys = session.call(endpoints.cluster())["replicas"][1:] if accepted["durability"] == "local" else []
        if standbys and all(standby["replication"] != "in_sync" for standby in standbys):
            warn("accepted, but on one disk only, because no standby is in sync: see `taskd cluster status`")
        explanation = session.call(endpoints.explain(task_id))
        if explanation["reason"] in ("NoHandler", "NoMatchingNode"):
            warn(f"task {short(task_id)} waits: {sanitize(explanation['text'])}; see `taskd explain {short(task_id)}`")


def _show_plan(session: Session, prepared: PreparedSubmission, *, as_json: bool) -> int:
    """For --dry-run: have the daemon validate the tasks, print what they would run, and return the exit code."""
    tasks = list(prepared.documents())
    try:
        plan = session.call(endpoints.plan(encode_json(tasks, "tasks")))
    except ApiError as error:
        raise to_usage_error(error, names=prepared.names) from None
    for warning in plan.get("warnings", ()):
        warn(sanitize(warning))
    if as_json:
        print_json(plan["tasks"] if len(tasks) > 1 else plan["tasks"][0])
    elif commands := plan.get("commands"):
        for command in commands:
            click.echo(sanitize(command))
        shown = f"; these are the first {len(commands)}" if plan["count"] > len(commands) else ""
        warn(f"{plural(plan['count'], 'task')} would be submitted{shown}")
    else:
        for task, example in zip(plan["tasks"], plan["examples"], strict=True):
            first = f"the first of {example['count']:,} tasks" if example["count"] > 1 else ""
            if comment := ", ".join(filter(None, (task["name"], first))):
                click.echo(f"# {sanitize(comment)}")
            click.echo(sanitize(example["command"]))
        warn(f"{plural(plan['count'], 'task')} would be submitted; --json shows all options")
    return 0


def _print_ids(ids: list[str], quiet: bool, run: str) -> None:
    """Print the new task IDs and a hint for the next command. In a terminal, several tasks are only counted.

    `run` is the tasks' shared `run` label, or "".
    """
    if len(ids) > 1 and not quiet and sys.stdout.isatty():
        click.echo(f"submitted {plural(len(ids), 'task')}")
        tasks = "them" if run else "all your tasks"
        note(
            f"wait for {tasks}: taskd wait {_filter_option(run)}; check their progress: "
            f"taskd list {_filter_option(run)}"
        )
        return
    for task_id in ids:
        click.echo(task_id)
    if len(ids) == 1 and not quiet:
        note(f"{'wait for all: taskd wait' if is_array(ids[0]) else 'follow it: taskd logs -f'} {short(ids[0])}")


def _filter_option(run: str) -> str:
    """Return the option that selects the submitted tasks in a hint: a TOML file's `run` label, or else the owner."""
    return f"--label run={run}" if run else "--owner me"


def wait_and_print(
    session: Session,
    ids: list[str],
    prepared: PreparedSubmission,
    *,
    as_json: bool,
    quiet: bool,
    has_result: bool,
    retried: RetriedFiles | None = None,
) -> int:
    """Wait for all tasks, download their files, and return the exit code.

    For a single task, print its result if `has_result`, and otherwise its output. After Ctrl-C the tasks continue, and
    a hint explains how to wait again or cancel them.
    """
    from taskd.cli.waiting import TaskWaiter

    run = prepared.run
    is_single = len(ids) == 1 and not is_array(ids[0])
    fetched = prepared.start_fetching(is_single=is_single)
    prints_output = is_single and not (as_json or quiet or has_result)  # Its stderr says what it resumed from.
    waiting = TaskWaiter(
        session, ids, is_quiet=quiet, run=run, fetched=fetched, retried=retried, shows_origins=not prints_output
    )
    try:
        waiting.run()
    except KeyboardInterrupt:
        _print_how_to_continue(ids, run, fetched)
        raise
    if not quiet:
        failed = [result for result in waiting.results.values() if result.state == "failed"]
        if failed:
            prepared.explain_failure(failed[0].reason)
    if as_json:
        waiting.print_json()
    elif quiet or not is_single:
        pass
    elif has_result:
        waiting.print_result()
    else:
        from taskd.cli.following import Printer, print_output

        printer = Printer()
        print_output(session, ids[0], printer)
        return printer.exit_code(waiting.exit_code)
    return waiting.exit_code


def _print_how_to_continue(ids: list[str], run: str, fetched: FetchedFiles | None) -> None:
    """After Ctrl-C: print that the tasks continue, and how to wait for them, fetch their files or cancel them."""
    selector = short(ids[0]) if len(ids) == 1 else _filter_option(run)
    selects_only_these_tasks = len(ids) == 1 or bool(run)
    purpose = "wait again" if selects_only_these_tasks else "wait for all your tasks"
    continue_hint = f"{purpose}: taskd wait {selector}"
    if len(ids) == 1 and fetched is not None:
        continue_hint = f"later: {fetched.fetch_command(selector)}"
    cancel_hint = f"; or: taskd cancel {selector}" if selects_only_these_tasks else ""
    warn(f"{'it continues' if len(ids) == 1 else 'they continue'}; {continue_hint}{cancel_hint}")
