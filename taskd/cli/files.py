"""Task files in the CLI: transfer progress, standard input, and hints about files that a command will not get."""

import contextlib
import os
import posixpath
import re
import shlex
import shutil
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from threading import Timer
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple, TextIO

import click

from taskd.cli.output import bar_text, note, sanitize, size_text, warn
from taskd.client import endpoints
from taskd.client.directory import current_directory
from taskd.client.draft import TaskDraft
from taskd.client.windows import IS_WINDOWS

if TYPE_CHECKING:
    from taskd.cli.session import Session
    from taskd.client.files.fetched_files import FetchedFiles
    from taskd.client.files.task_inputs import TaskInputs
    from taskd.client.responses import Result

BAR_DELAY_S = 0.5  # A shorter transfer shows no bar.
REDRAW_S = 0.1
IN_MEMORY_BYTES = 1 << 20
FIRST_LINE_BYTES_MAX = 256  # Linux reads this much of a script to find its interpreter.
HEADER_BYTES_MAX = 16 << 10  # Search this much of a file for #SBATCH lines.
SCRIPT_ARGUMENTS_MAX = 32  # Search the files named by this many leading arguments for #SBATCH lines.
INPUT_WARNING_DELAY_S = 3.0  # After this long, print that the command is waiting for its input.
# Matches interpreters. The argument after an interpreter is a script.
INTERPRETER = re.compile(r"(.*/)?(python|bash$|sh$|perl$|Rscript$|julia$|node$)")
_REPORTED_KEY = "taskd.reported_inputs"  # A key in click's `Context.meta`.


class TransferBar:
    """A progress bar for consecutive uploads or downloads."""

    def __init__(self) -> None:
        self._started_at: float | None = None  # None between two transfers
        self._draw_at = 0.0
        self._is_drawn = False

    def update(self, transferred: int, size: int, now: float) -> str | None:
        """Return the text that replaces the terminal line, or None to leave it. A `size` of 0 ends the transfer."""
        if not size:
            text = "" if self._is_drawn else None
            self._started_at = None
            self._is_drawn = False
            return text
        if self._started_at is None:
            self._started_at = now
            self._draw_at = now + BAR_DELAY_S
        if now < self._draw_at:
            return None
        self._draw_at = now + REDRAW_S
        self._is_drawn = True
        rate = transferred / (now - self._started_at)
        fraction = min(transferred / size, 1.0)  # A file may grow while it is sent.
        return f"files {bar_text(fraction)} {size_text(transferred)} of {size_text(size)}  {size_text(rate)}/s"


_bar = TransferBar()


def show_transfer_progress(transferred: int, size: int) -> None:
    """Show an archive's transfer progress, if stderr is a terminal."""
    text = _bar.update(transferred, size, time.monotonic())
    if text is not None and sys.stderr.isatty():
        columns = shutil.get_terminal_size().columns - 1
        click.echo(f"\r\x1b[K{text[:columns]}", nl=False, err=True)


def is_redirected(file: TextIO | None) -> bool:
    """Whether standard input is meant for the command: it is a file, pipe or socket, not a terminal."""
    try:
        mode = os.fstat(file.fileno()).st_mode if file is not None else 0
    except OSError, ValueError:
        return False  # The file was already closed.
    return stat.S_ISREG(mode) or stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def has_unread_input(file: TextIO | None) -> bool:
    """Whether standard input is a non-empty file that has not been read yet.

    A pipe does not count: it has no position that would show whether the caller is reading it line by line.
    """
    if file is None or not is_redirected(file):
        return False
    status = os.fstat(file.fileno())
    return stat.S_ISREG(status.st_mode) and status.st_size > 0 and os.lseek(file.fileno(), 0, os.SEEK_CUR) == 0


def open_input(path: str, directory: str = "") -> BinaryIO | None:
    """Open a task's input: a file, or `-` for standard input. Raises UsageError.

    The result is seekable, because it may have to be sent twice. It is None if the input is empty.
    """
    close_on_exit = click.get_current_context().with_resource
    try:
        if path != "-":
            file: BinaryIO = close_on_exit(open(os.path.join(directory, path), "rb"))  # noqa: SIM115 # closed by `close_on_exit`
        elif sys.stdin is None:
            return None
        else:
            file = sys.stdin.buffer
        if not _can_seek(file):
            from tempfile import SpooledTemporaryFile

            file = _spool(close_on_exit(SpooledTemporaryFile(IN_MEMORY_BYTES)), file, path)  # noqa: SIM115 # closed by `close_on_exit`
        start = file.tell()
        is_empty = not file.read(1)
        file.seek(start)
    except OSError as error:
        if path == "-":
            raise click.UsageError(
                f"cannot read standard input: {error.strerror}. If the task needs none, add < {os.devnull}"
            ) from None
        raise click.UsageError(f"--input {path}: {error.strerror}") from None
    return None if is_empty else file


def _can_seek(file: BinaryIO) -> bool:
    if IS_WINDOWS:  # On Windows, `seekable` is true for pipes too.
        return stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    return file.seekable()


def _spool(file: Any, pipe: BinaryIO, path: str) -> BinaryIO:
    """Copy a pipe to a file, and return that file rewound. Warn if this takes longer than INPUT_WARNING_DELAY_S.

    The pipe may never reach EOF: some services and CI jobs have an unused pipe as their input.
    """
    text = f"waiting for the end of {path}"
    if path == "-":
        text = f"waiting for the end of standard input. If the task needs none, add < {os.devnull}"
    warning_timer = Timer(INPUT_WARNING_DELAY_S, warn, (text,))
    warning_timer.daemon = True
    warning_timer.start()
    try:
        shutil.copyfileobj(pipe, file)
    finally:
        warning_timer.cancel()
    file.seek(0)
    return file  # type: ignore[no-any-return]


def report_leftover_files(session: Session, results: Sequence[Result]) -> None:
    """Warn if these tasks left significant files on their workers that were not returned as results."""
    from taskd.client.leftover_files import leftover_files_line

    if line := leftover_files_line(session.transport, results):
        warn(sanitize(line))


def report_fetched(fetched: FetchedFiles) -> None:
    for message in fetched.messages():
        warn(sanitize(message))


class MissingFile(NamedTuple):
    """A local file or directory that the task will not find at this path."""

    path: str
    problem: str  # follows the path in the message
    option: str = ""  # the option that sends it; empty if the command must use a different path
    alternatives: str = ""
    is_script: bool = False
    is_argument: bool = True  # False if it does not appear on the command line.
    may_be_output: bool = False  # A directory or an ignored file, which a correct command often uses for output.


def check_command(
    session: Session, task: TaskDraft, inputs: TaskInputs | None = None, directory: str = ""
) -> list[MissingFile]:
    """Check a command for common mistakes, and return the local files that it may need but will not get.

    Obvious mistakes are reported immediately: as a warning, or as UsageError if the command's script cannot run. The
    returned files are only candidates for `warn_about_missing_files`. `inputs` is None if the task sends no files.
    """
    argv = task.command_args
    if not argv:
        return []
    _check_line_endings(argv[0], argv[1:])
    _check_sbatch_lines(task, argv, directory)
    missing = [] if task.cwd is not None else list(_missing_arguments(task, argv, inputs, directory))
    if task.argv is not None and not directory:
        _check_executable(argv[0], task)
    if inputs is not None:
        missing += [_unsent_file(path, path, is_ignored=True)._replace(is_argument=False) for path in inputs.ignored]
    elif missing and not task.after_files:
        missing = _filter_missing_without_inputs(session, missing)
    if any(file.is_script for file in missing):
        needed = [file for file in missing if file.is_script or not file.may_be_output]
        raise click.UsageError(_hint_text(needed))
    if misnamed := [file for file in missing if not file.option]:  # These are wrong even if the command succeeds.
        warn(_hint_text(misnamed))
    return [file for file in missing if file.option]


def warn_about_missing_files(missing: Sequence[MissingFile], reason: str | None = None) -> None:
    """Warn about the unsent files that the command most likely needs, with the options that send them.

    `reason` is why the task failed, and a file that it mentions comes first. It is None for a hint at submission.
    """
    likely = [file for file in missing if not file.may_be_output]
    if reason is not None:
        mentioned = [file for file in missing if _is_mentioned_in(reason, file.path)]
        if mentioned:
            likely.insert(0, mentioned[0])
        if not likely:
            likely = [file for file in missing if file.is_argument]
    if likely:
        warn(_hint_text(likely))


def warn_once(text: str) -> None:
    """Print a warning unless it was printed before. The tasks of a TOML file often have the same files."""
    reported: set[str] = click.get_current_context().meta.setdefault(_REPORTED_KEY, set())
    if text not in reported:
        reported.add(text)
        warn(text)


def _filter_missing_without_inputs(session: Session, missing: list[MissingFile]) -> list[MissingFile]:
    """For a task without input files, return the files in `missing` that its worker really will not have.

    Such a task starts in the submitter's current directory if its worker can enter it, and then finds the files there.
    If that is possible, the result is empty and at most a hint is printed.
    """
    working_directory = current_directory()
    if working_directory is None:
        return missing
    if _is_only_worker(session):
        return []
    if not _may_run_as_submitter(session):
        cwd = "; or --cwd . if the workers see this directory"
        return [file._replace(alternatives=file.alternatives + cwd) for file in missing]
    likely_inputs = [file for file in missing if not file.may_be_output]
    is_on_network = working_directory["required"]
    if likely_inputs and not is_on_network:
        problem = "is not sent, so workers have it only if they share this directory"
        note(_hint_text([file._replace(problem=problem) for file in likely_inputs]))
    return []


def _is_mentioned_in(reason: str, path: str) -> bool:
    """Whether a failure reason mentions this path as a whole word. A leading ../ is ignored."""
    name = path.rpartition("../")[2]  # git's error mentions .git, even in a subdirectory.
    return re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", reason) is not None


def _hint_text(files: Sequence[MissingFile]) -> str:
    """Format the first missing file's problem, followed by the options that would send all of these files."""
    first = files[0]
    options = " ".join(dict.fromkeys(file.option for file in files if file.option))
    lead_in = ": add" if first.is_script else ". If the command reads it, add"
    return sanitize(
        f"{first.path} {first.problem}" + (f"{lead_in} {options}{first.alternatives}" if first.option else "")
    )


def _missing_arguments(
    task: TaskDraft, argv: list[str], inputs: TaskInputs | None, directory: str
) -> Iterator[MissingFile]:
    """Yield the local files that a command's arguments reference and that the task will not find.

    A path is a whole argument, or the part after `=`. For an array, only the first task is checked.
    """
    expanded = _expand_for_first_task(task, argv)
    fetch = task.fetch_patterns
    if _has_braces(argv):  # Otherwise no argument can reference the output of a single array task.
        fetch = _expand_for_first_task(task, fetch)
    script_positions = (0, 1) if INTERPRETER.match(argv[0]) else (0,)
    for position, (argument, value) in enumerate(zip(argv, expanded, strict=True)):
        if os.path.exists(os.path.join(directory, value)):
            path = value
            template = argument
            is_executed = position in script_positions
        else:
            path = value.partition("=")[2]
            template = argument.partition("=")[2] or path
            is_executed = False
        local_path = os.path.join(directory, path)
        if _needs_no_upload(task, path, is_program=position == 0) or not os.path.exists(local_path):
            continue
        # Workers may have an absolute path.
        is_script = is_executed and os.path.isfile(local_path) and not path.startswith("/")
        if not is_script and inputs is not None and inputs.would_return(path, fetch):
            continue  # The command writes this file.
        if file := _diagnose_missing_file(path, template, local_path, inputs):
            yield file._replace(is_script=is_script, may_be_output=file.may_be_output or os.path.isdir(local_path))


def _needs_no_upload(task: TaskDraft, path: str, *, is_program: bool) -> bool:
    """Whether a path is only dots and slashes, a program in the worker's PATH, or a dependency's output."""
    if not path.strip("./\\"):
        return True
    if is_program and not os.path.dirname(path):
        return True
    top_directory = os.path.normpath(path).split(os.sep)[0]
    return bool(task.after_files) and top_directory == "inputs"


def _expand_for_first_task(task: TaskDraft, texts: list[str]) -> list[str]:
    """Expand the placeholders in `texts` for the first array task. No-op if the task is not an array."""
    if task.array is None or not _has_braces(texts):
        return texts
    from taskd.client.files.per_task_files import expand_for_first_task

    return expand_for_first_task(texts, task.array)


def _has_braces(texts: list[str]) -> bool:
    return any("{" in text for text in texts)


def _diagnose_missing_file(path: str, template: str, local_path: str, inputs: TaskInputs | None) -> MissingFile | None:
    """Explain why a task will not find the file that its command references as `path`, or return None if it may.

    `template` is the path before placeholder expansion, and `local_path` is the file's location on this machine.
    """
    if IS_WINDOWS and path.find("\\") > 0:  # An argument that starts with a backslash is more likely a regex.
        suggestion = os.path.basename(path) if os.path.isabs(path) else path.replace("\\", "/")
        return MissingFile(path, f"is a Windows path, but workers run Linux: send the file, and use {suggestion}")
    if inputs is not None and inputs.will_exist(path):
        return None
    if inputs is not None and (name := inputs.path_on_worker(local_path)):
        return MissingFile(path, f"arrives as {name}: use that name in the command")
    if os.path.isabs(path):
        return None
    ignored = tuple(f"{top_directory}/" for top_directory in inputs.ignored) if inputs is not None else ()
    file = _unsent_file(path, template, is_ignored=f"{posixpath.normpath(path)}/".startswith(ignored))
    if path.endswith(".py") and not (inputs is not None and inputs.root):
        return file._replace(alternatives=", or --project for the whole project with its packages")
    return file


def _unsent_file(path: str, template: str, *, is_ignored: bool) -> MissingFile:
    """Describe an unsent file, with the --send option that fixes it.

    `template` is its path as the user wrote it. A file that an ignore rule excludes (`is_ignored`) may be an output.
    """
    problem = "is not sent, because it is ignored" if is_ignored else "is not sent"
    value = shlex.quote(template.removeprefix("./"))
    fetch_hint = f"; or --fetch {value} if it writes there" if is_ignored and os.path.isdir(path) else ""
    return MissingFile(path, problem, f"--send {value}", fetch_hint, may_be_output=is_ignored)


def _check_executable(program: str, task: TaskDraft) -> None:
    """Reject a program that exists as a local file but cannot be run by this name."""
    starts_elsewhere = task.cwd is not None or task.project is not None
    if "/" in program and (starts_elsewhere or os.path.isabs(program)):
        return  # The worker may have another file at this path.
    is_local_file = "." in program and os.path.isfile(program)
    if is_local_file and not _is_program(program):
        name = shlex.quote(program.removeprefix("./"))
        raise click.UsageError(f"{program} is a file, not a program. To run it: chmod +x {name}; then use ./{name}")


def _check_sbatch_lines(task: TaskDraft, argv: list[str], directory: str) -> None:
    """Warn if the command references a Slurm job script. Any argument counts, because a wrapper may run the script."""
    if any(os.path.basename(argument) == "sbatch" for argument in argv):
        return
    start = os.path.join(directory, str(task.cwd or ""))
    for argument in _expand_for_first_task(task, argv)[:SCRIPT_ARGUMENTS_MAX]:
        script = argument.rstrip(";&")
        if _has_sbatch_lines(os.path.join(start, script)):
            warn(sanitize(f"the #SBATCH lines of {script} have no effect: only sbatch reads them"))
            return


def _has_sbatch_lines(path: str) -> bool:
    """Whether a file is a script with #SBATCH directives near its start. False if it cannot be read."""
    if not os.path.isfile(path):
        return False
    with contextlib.suppress(OSError), open(path, "rb") as file:
        # Kernel pseudo-files have size 0, and reading one can block.
        header = file.read(min(os.fstat(file.fileno()).st_size, HEADER_BYTES_MAX))
        return header.lstrip().startswith(b"#") and re.search(rb"(?m)^#SBATCH\s", header) is not None
    return False


def _check_line_endings(program: str, arguments: list[str]) -> None:
    """Warn if the command runs a local script with Windows line endings, which would break it on a worker."""
    is_shell = os.path.basename(program) in ("sh", "bash")
    script = program
    if is_shell and arguments:
        script = arguments[0]
    if (is_shell or "/" in program) and _has_crlf(script):
        warn(
            f"the lines of {script} end with CR LF, which Linux takes as part of each line: "
            "save it with LF line endings"
        )


def _has_crlf(path: str) -> bool:
    """Whether this is a readable text file whose first line ends with CRLF."""
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        line = file.readline(FIRST_LINE_BYTES_MAX)
    return line.endswith(b"\r\n") and b"\0" not in line


def _is_program(path: str) -> bool:
    """Whether a worker could run this file by this name. Windows has no execute bit to check."""
    return bool(os.path.dirname(path)) if IS_WINDOWS else shutil.which(path) is not None


def _may_run_as_submitter(session: Session) -> bool:
    """Whether some worker may run this user's commands under the user's own account. True if that is unknown.

    This is determined by a dry run of a trivial task.
    """
    plan = session.call(endpoints.plan(endpoints.encode({"argv": ["true"]})))
    nodes = (plan.get("explanation") or {}).get("nodes", ())
    return not nodes or any(node.get("runs_as_owner") is not False for node in nodes)


def _is_only_worker(session: Session) -> bool:
    """Whether this user's own daemon is the only worker. Then commands start in the current directory."""
    if session.transport.is_remote or os.stat(session.transport.path).st_uid != os.geteuid():
        return False
    cluster = session.call(endpoints.cluster())
    return bool(cluster["workers"] == 1 and "worker" in cluster["roles"])
