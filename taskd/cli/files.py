"""The files of tasks on the command line: progress of large ones, and what to type if one is missing."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import stat
import sys
import time
from threading import Timer
from typing import TYPE_CHECKING, Any, BinaryIO, TextIO

import click

from taskd.cli.output import bar_text, clean, note, size_text, warn
from taskd.client import endpoints
from taskd.client.request import Json
from taskd.client.windows import IS_WINDOWS

if TYPE_CHECKING:
    from taskd.cli.session import Session
    from taskd.client.files.fetched_files import FetchedFiles

BAR_DELAY_S = 0.5  # A shorter transfer shows no bar.
REDRAW_S = 0.1
IN_MEMORY_BYTES = 1 << 20
FIRST_LINE_BYTES_MAX = 256  # Linux reads this much of a script to find its interpreter.
SILENCE_S = 3.0  # After this time without input, print what the command is waiting for.
# Matches interpreters. The word after an interpreter is a program file.
INTERPRETER = re.compile(r"(.*/)?(python|bash$|sh$|perl$|Rscript$|julia$|node$)")
NETWORKS = ("nfs", "cifs", "smb", "fuse.", "ceph", "lustre", "gpfs", "beegfs", "afs", "9p")
QUOTE = "Quote a pattern, so that your shell does not replace it: --fetch 'result-*.csv'"
SEND = "--send takes one file or directory, not a pattern. Give it several times, or send the directory"


class TransferBar:
    """The progress bar of one upload or download after another."""

    def __init__(self) -> None:
        self._started_s: float | None = None  # None between two transfers
        self._draw_at_s = 0.0
        self._is_drawn = False

    def update(self, moved: int, size: int, now_s: float) -> str | None:
        """The text that replaces the terminal's line; None if the line stays. A `size` of 0 ends the transfer."""
        if not size:
            text = "" if self._is_drawn else None
            self._started_s = None
            self._is_drawn = False
            return text
        if self._started_s is None:
            self._started_s = now_s
            self._draw_at_s = now_s + BAR_DELAY_S
        if now_s < self._draw_at_s:
            return None
        self._draw_at_s = now_s + REDRAW_S
        self._is_drawn = True
        rate = moved / (now_s - self._started_s)
        fraction = min(moved / size, 1.0)  # A file may grow while it is sent.
        return f"files {bar_text(fraction)} {size_text(moved)} of {size_text(size)}  {size_text(rate)}/s"


_bar = TransferBar()


def show_bytes(moved: int, size: int) -> None:
    """Show how much of an archive has been moved, at a terminal."""
    text = _bar.update(moved, size, time.monotonic())
    if text is not None and sys.stderr.isatty():
        columns = shutil.get_terminal_size().columns - 1
        click.echo(f"\r\x1b[K{text[:columns]}", nl=False, err=True)


def is_input(file: TextIO | None) -> bool:
    """Whether standard input is meant for the command: it is a file, a pipe or a socket, and not a terminal."""
    try:
        mode = os.fstat(file.fileno()).st_mode if file is not None else 0
    except (OSError, ValueError):
        return False  # The file was closed meanwhile.
    return stat.S_ISREG(mode) or stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def has_unread_input(file: TextIO | None) -> bool:
    """Whether standard input is a file of which nothing was read so far.

    A pipe does not count. It has no position that would show whether the caller reads it, line by line.
    """
    if file is None or not is_input(file):
        return False
    found = os.fstat(file.fileno())
    return stat.S_ISREG(found.st_mode) and found.st_size > 0 and os.lseek(file.fileno(), 0, os.SEEK_CUR) == 0


def open_input(path: str, directory: str = "") -> BinaryIO | None:
    """Open the input of a task: a file, or `-` for standard input. Raises UsageError.

    The result can seek, because it may have to be sent twice. It is None if the input is empty.
    """
    keep = click.get_current_context().with_resource
    try:
        if path != "-":
            file: BinaryIO = keep(open(os.path.join(directory, path), "rb"))  # noqa: SIM115  # closed by `keep`
        elif sys.stdin is None:
            return None
        else:
            file = sys.stdin.buffer
        if not _can_seek(file):
            from tempfile import SpooledTemporaryFile

            file = _fill(keep(SpooledTemporaryFile(IN_MEMORY_BYTES)), file)  # noqa: SIM115  # closed by `keep`
        start = file.tell()
        is_empty = not file.read(1)
        file.seek(start)
    except OSError as error:
        if path == "-":
            raise click.UsageError(
                f"standard input cannot be passed on: {error.strerror}. If the task needs none, add < {os.devnull}"
            ) from None
        raise click.UsageError(f"--input {path}: {error.strerror}") from None
    return None if is_empty else file


def _can_seek(file: BinaryIO) -> bool:
    if IS_WINDOWS:  # There, `seekable` is true for pipes too.
        return stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    return file.seekable()


def _fill(file: Any, pipe: BinaryIO) -> BinaryIO:
    """Copy a pipe to a file. The pipe may never end: some services and CI jobs have an unused pipe as their input."""
    text = "waiting for the end of standard input; if the command needs none: taskd run -n"
    waiting = Timer(SILENCE_S, warn, (text,))
    waiting.daemon = True
    waiting.start()
    try:
        shutil.copyfileobj(pipe, file)
    finally:
        waiting.cancel()
    file.seek(0)
    return file  # type: ignore[no-any-return]


def report_fetched(returned: FetchedFiles) -> None:
    """Print which files were replaced, written elsewhere or not written, and how many tasks have no files."""
    for sentence in returned.sentences():
        warn(clean(sentence))


def check_words(session: Session, task: Json) -> None:
    """Warn about unquoted patterns and about files that exist only locally. Raises UsageError if the task must fail."""
    program, *arguments = task.get("argv") or [""]
    if any("*" in path and not os.path.exists(path) for path in task.get("send", ())):
        raise click.UsageError(SEND)
    if IS_WINDOWS:
        _check_backslashes(program, arguments)
    _check_line_ends(program, arguments)
    may_differ = "/" in program and ("cwd" in task or "project" in task or os.path.isabs(program))
    if "." in program and os.path.isfile(program) and not _is_program(program) and not may_differ:
        name = program.removeprefix("./")
        pattern = QUOTE if "fetch" in task else SEND
        hint = pattern if "--" in arguments else f"To run it: chmod +x {name}; write ./{name}"
        raise click.UsageError(f"{program} is a file, not a program. {hint}")
    if "array" in task and "{" not in session.results_to:
        for name in filter(os.path.isfile, task.get("fetch", ())):
            warn(f"--fetch {name} is one name for all tasks. To get each task's file, use --to 'runs/{{#}}'. {QUOTE}")
    if "project" not in task:
        _check_sent_paths(task, arguments)
    if not task.keys() & {"cwd", "send", "project"}:
        _check_unsent(session, task, program, arguments)


def _check_sent_paths(task: Json, arguments: list[str]) -> None:
    """Warn if the command will look for a sent file where that file does not arrive."""
    sent = task.get("send", ())
    for path in (path for path in sent if os.path.isabs(path) and path in arguments):
        warn(clean(f"{path} arrives as {os.path.basename(os.path.normpath(path))}: write that name in the command"))
    if sent and os.path.isabs(task.get("cwd", "")):
        warn("with an absolute --cwd, the files of --send are not in the working directory, but in $TASKD_TASK_DIR")


def _check_unsent(session: Session, task: Json, program: str, arguments: list[str]) -> None:
    """Warn about words that name a local file, in a task without files. Raises UsageError if that is the script."""
    words = [program, *arguments] if "/" in program else arguments
    paths = words
    if "array" in task:
        from taskd.client.files.entry_files import of_first_entry

        paths = of_first_entry(words, task["array"])
    data = tuple(os.path.basename(os.path.normpath(path)) + os.sep for path in task.get("data", ()))
    to_send = {}  # for each local file, the value of --send
    for word, path in zip(words, paths, strict=True):
        name = os.path.normpath(path)
        if os.path.isabs(path) or not os.path.isfile(path) or (name + os.sep).startswith(data):
            continue
        top = name.split(os.sep)[0]
        if top == "..":
            return
        to_send[path] = top if word == path else word  # Sending the top directory keeps the path below it.
    if not to_send or (not data and _finds_files(session)):
        return
    first = next(iter(to_send))
    options = " ".join(f"--send {shlex.quote(value)}" for value in dict.fromkeys(to_send.values()))
    hint = f"{first} is on this machine only: add {options}"
    hint += ", or --project for the whole project with its packages" if first.endswith(".py") else ""
    if first in (program, *arguments[: bool(INTERPRETER.match(program))]):
        raise click.UsageError(hint)
    note(clean(hint))


def _check_backslashes(program: str, arguments: list[str]) -> None:
    """Warn about Windows paths in the arguments. Raises UsageError if the program is one."""
    for word in (program, *arguments):
        # A word that begins with a backslash is more likely a regular expression.
        if word.find("\\") > 0 and os.path.exists(word):
            better = os.path.basename(word) if os.path.isabs(word) else word.replace("\\", "/")
            text = f"{word} is a path of Windows, but workers run Linux: send the file, and write {better}"
            if word == program:
                raise click.UsageError(text)
            warn(text)


def _check_line_ends(program: str, arguments: list[str]) -> None:
    """Warn about a script whose lines end with CR LF."""
    is_shell = os.path.basename(program) in ("sh", "bash")
    script = arguments[0] if is_shell and arguments else program
    if (is_shell or "/" in program) and _has_crlf(script):
        warn(f"the lines of {script} end with CR LF, which Linux takes as part of each line: save it with LF line ends")


def _has_crlf(path: str) -> bool:
    """Whether this is a text file whose first line ends as on Windows."""
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        line = file.readline(FIRST_LINE_BYTES_MAX)
    return line.endswith(b"\r\n") and b"\0" not in line


def _is_program(path: str) -> bool:
    """Whether a worker could run this file by this name. Windows has no execute bit that would show it."""
    return "/" in path if IS_WINDOWS else shutil.which(path) is not None


def _finds_files(session: Session) -> bool:
    """Whether commands that start in the current directory find its files: it is on a network file system, or this
    user's own daemon is the only worker."""
    if sys.platform != "linux":
        return False
    device = os.stat(".").st_dev
    with open("/proc/self/mountinfo", encoding="utf-8", errors="replace") as mounts:
        for mount, _, kind in (line.partition(" - ") for line in mounts):
            if mount.split()[2] == f"{os.major(device)}:{os.minor(device)}" and kind.startswith(NETWORKS):
                return True
    if session.transport.is_remote or os.stat(session.transport.path).st_uid != os.geteuid():
        return False
    cluster = session.ask(endpoints.cluster())
    return cluster["workers"] == 1 and "worker" in cluster["roles"]
