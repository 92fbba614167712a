"""The directory of an attempt, and the small files by which a command returns a result, progress and an error.

The task made these files, so they are not trusted: the reader follows no link, does not block on a pipe, and reads only
a bounded part.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat

import msgspec

from taskd.core.tasks.spec import RESULT_BYTES_MAX, ErrorInfo, error_info
from taskd.files.left_files import CLEAN, HISTORY, RECORD, WORK
from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.python_json import standard_json
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, error_type

# This variable has the path of a file with the results of the tasks that the current task waited for.
INPUTS_VARIABLE = "TASKD_INPUTS"
ERROR_BYTES_MAX = 64 << 10  # The rest of an error is not read.
PROGRESS_BYTES_MAX = 4096  # Only the end of the progress file is read.


class Fault(msgspec.Struct):
    """An error as a task reports it in JSON."""

    type: str = ""
    message: str = ""
    traceback: str = ""


class AttemptDirectory:
    """The paths of one attempt. The private directory has only the task's files.

    Args:
        path: The empty directory of the shim, for everything that must not outlive the attempt.
        top: The parent of the private directory, if that may be kept: see files/left_files.py.
    """

    def __init__(self, path: str, top: str = "") -> None:
        self.path = path
        self.top = top or path
        self.work = f"{self.top}/{WORK}"
        self.tmp = os.path.join(path, "tmp")
        self.input = f"{path}/input"
        self.inputs = f"{path}/inputs.jsonl"
        self._error = f"{path}/error"
        self._result = f"{path}/result"
        self._progress = f"{path}/progress"

    def make(self) -> None:
        """Make the private directory and TMPDIR. Raises OSError."""
        with contextlib.suppress(FileExistsError):  # It may be the directory of an earlier attempt.
            os.mkdir(self.work, 0o700)
        os.mkdir(self.tmp, 0o700)

    def give_up_top(self) -> None:
        """Discard the private directory, and the records beside it in `top`.

        It is only moved into the shim's directory, which is emptied later. So deleting many files does not delay the
        report.
        """
        with contextlib.suppress(OSError):  # The supervisor starts a helper for whatever stays.
            os.rename(self.work, f"{self.path}/{WORK}")
            for name in {RECORD, HISTORY, CLEAN}.intersection(os.listdir(self.top)):
                os.unlink(f"{self.top}/{name}")

    def variables(self) -> dict[str, str]:
        """The variables by which a command finds its private directory and the small files."""
        return {
            "TASKD_TASK_DIR": self.work,
            "TASKD_ERROR_FILE": self._error,
            "TASKD_RESULT_FILE": self._result,
            "TASKD_PROGRESS_FILE": self._progress,
        }

    def read_result(self, *, has_failed: bool) -> tuple[bytes, ErrorInfo | None]:
        """The result of a command as JSON, and its error. A command that succeeded has an error only if its result
        cannot be used. For a command that failed, the error is what it wrote itself."""
        result, error = _result(self._result)
        if has_failed:
            error = _error(read_if_possible(self._error, ERROR_BYTES_MAX))
        return result, error

    def read_progress(self) -> AttemptProgress | None:
        """What a running command reports about its progress."""
        text = read_if_possible(self._progress, PROGRESS_BYTES_MAX, is_end=True)
        return _progress(text) if text else None


def _result(path: str) -> tuple[bytes, ErrorInfo | None]:
    """The result as JSON, or an error. Line breaks are removed, because the API sends one result per line."""
    if not os.path.lexists(path):
        return b"", None
    try:
        text = _read(path, RESULT_BYTES_MAX + 2)  # +1 for a final newline, +1 to detect a larger result
    except OSError as error:
        problem = "it is a link" if error.errno == errno.ELOOP else error.strerror
        kind = MACHINE_ERROR if error_type(error) == MACHINE_ERROR else "UnreadableResult"
        return b"", ErrorInfo(kind, f"$TASKD_RESULT_FILE cannot be read: {problem}")
    too_large = ErrorInfo("ResultTooLarge", f"the command wrote more than {RESULT_BYTES_MAX} bytes as its result")
    if len(text.removesuffix(b"\n")) > RESULT_BYTES_MAX:
        return b"", too_large
    if not text.strip():
        return b"", None
    try:
        result = _one_line(text)
    except (ValueError, RecursionError) as error:
        return b"", ErrorInfo("InvalidJson", f"the command wrote a result that is not valid JSON: {error}")
    return (b"", too_large) if len(result) > RESULT_BYTES_MAX else (result, None)


def _one_line(text: bytes) -> bytes:
    """Reformat JSON as one line. Raises ValueError, RecursionError.

    Valid JSON only loses its white space, so its numbers keep all their digits. NaN and Infinity become strings.
    """
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError:
        return standard_json(text)
    return msgspec.json.format(text.strip(), indent=-1)


def _error(text: bytes) -> ErrorInfo | None:
    """Parse an error file: a JSON object with the optional strings "type", "message" and "traceback", or plain text."""
    if not text:
        return None
    try:
        given = msgspec.json.decode(text, type=Fault)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return error_info("TaskError", text.decode(errors="replace"))
    return error_info(given.type or "TaskError", given.message, given.traceback)


def _progress(text: bytes) -> AttemptProgress:
    """Parse the last line, such as "0.4 epoch 3", "3/10" or "40%". Without such a number, the whole line is text."""
    line = " ".join(text.splitlines()[-1].decode(errors="replace").split())
    first, _, rest = line.partition(" ")
    fraction = _fraction(first)
    if fraction is not None and 0 <= fraction <= 1:
        return AttemptProgress(fraction, rest).bounded()
    return AttemptProgress(None, line).bounded()


def _fraction(word: str) -> float | None:
    """The value of "0.4", "4/10" or "40%". None for any other word."""
    try:
        if word.endswith("%"):
            return float(word.removesuffix("%")) / 100
        done, _, total = word.partition("/")
        return float(done) / float(total or 1)
    except (ValueError, ZeroDivisionError):
        return None


def read_if_possible(path: str, bytes_max: int, *, is_end: bool = False) -> bytes:
    """The first bytes of an untrusted file (`is_end`: the last), without white space around them. Empty after an
    error."""
    try:
        return _read(path, bytes_max, is_end=is_end).strip()
    except OSError:
        return b""


def _read(path: str, bytes_max: int, *, is_end: bool = False) -> bytes:
    """The first bytes of a file (`is_end`: the last ones). Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        return os.pread(fd, bytes_max, max(0, status.st_size - bytes_max) if is_end else 0)
    finally:
        os.close(fd)
