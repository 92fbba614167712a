"""An attempt's directory, and the small files through which a command reports its result, progress and error.

The task writes these files, so they are untrusted: the reader follows no symlinks, does not block on a FIFO, and reads
only a bounded amount.
"""

import contextlib
import errno
import os
import stat

import msgspec

from taskd.core.tasks.spec import RESULT_BYTES_MAX, ErrorInfo, error_info
from taskd.files.leftover_files import CLEAN, HISTORY, KNOWN_FILES_RECORD, WORK
from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.python_json import to_standard_json
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, error_type

# Holds the path of a file with the results of the task's dependencies.
INPUTS_VARIABLE = "TASKD_INPUTS"
ERROR_BYTES_MAX = 64 << 10  # The rest of an error is not read.
PROGRESS_BYTES_MAX = 4096  # Only the end of the progress file is read.


class ReportedError(msgspec.Struct):
    """An error as a task reports it in JSON."""

    type: str = ""
    message: str = ""
    traceback: str = ""


class AttemptDirectory:
    """The paths of one attempt. The scratch directory contains only the task's files.

    Args:
        path: The shim's empty directory, for everything that must not outlive the attempt.
        sandbox_root: The parent of the scratch directory, if that may be retained: see files/leftover_files.py.
    """

    def __init__(self, path: str, sandbox_root: str = "") -> None:
        self.path = path
        self.sandbox_root = sandbox_root or path
        self.work = f"{self.sandbox_root}/{WORK}"
        self.tmp = os.path.join(path, "tmp")
        self.input = f"{path}/input"
        self.inputs = f"{path}/inputs.jsonl"
        self._error_path = f"{path}/error"
        self._result_path = f"{path}/result"
        self._progress_path = f"{path}/progress"

    def create(self) -> None:
        """Create the scratch directory and TMPDIR. Raises OSError."""
        with contextlib.suppress(FileExistsError):  # It may be the directory of an earlier attempt.
            os.mkdir(self.work, 0o700)
        os.mkdir(self.tmp, 0o700)

    def discard_sandbox(self) -> None:
        """Discard the scratch directory and the records next to it in the sandbox root.

        The directory is only moved into the shim's directory, which is emptied later, so that deleting many files does
        not delay the report.
        """
        with contextlib.suppress(OSError):  # The supervisor starts a helper to remove whatever remains.
            os.rename(self.work, f"{self.path}/{WORK}")
            for name in {KNOWN_FILES_RECORD, HISTORY, CLEAN}.intersection(os.listdir(self.sandbox_root)):
                os.unlink(f"{self.sandbox_root}/{name}")

    def variables(self) -> dict[str, str]:
        """Return the variables that point a command to its scratch directory and its result, error and progress
        files.
        """
        return {
            "TASKD_TASK_DIR": self.work,
            "TASKD_ERROR_FILE": self._error_path,
            "TASKD_RESULT_FILE": self._result_path,
            "TASKD_PROGRESS_FILE": self._progress_path,
        }

    def read_result(self, *, has_failed: bool) -> tuple[bytes, ErrorInfo | None]:
        """Return a command's JSON result and its error.

        A successful command has an error only if its result is unusable. A failed command's error is the one it wrote.
        """
        result, error = _read_result_file(self._result_path)
        if has_failed:
            error = _parse_error(read_if_possible(self._error_path, ERROR_BYTES_MAX))
        return result, error

    def read_progress(self) -> AttemptProgress | None:
        """Return the progress that a running command has written, if any."""
        text = read_if_possible(self._progress_path, PROGRESS_BYTES_MAX, from_end=True)
        return _parse_progress(text) if text else None


def _read_result_file(path: str) -> tuple[bytes, ErrorInfo | None]:
    """Return (JSON result, error). Line breaks are removed, because the API sends one result per line."""
    if not os.path.lexists(path):
        return b"", None
    try:
        text = _read_untrusted(path, RESULT_BYTES_MAX + 2)  # +1 for a final newline, +1 to detect a larger result
    except OSError as error:
        reason = "it is a symlink" if error.errno == errno.ELOOP else error.strerror
        kind = MACHINE_ERROR if error_type(error) == MACHINE_ERROR else "UnreadableResult"
        return b"", ErrorInfo(kind, f"$TASKD_RESULT_FILE cannot be read: {reason}")
    too_large = ErrorInfo("ResultTooLarge", f"the command wrote more than {RESULT_BYTES_MAX} bytes as its result")
    if len(text.removesuffix(b"\n")) > RESULT_BYTES_MAX:
        return b"", too_large
    if not text.strip():
        return b"", None
    try:
        result = _to_single_line_json(text)
    except (ValueError, RecursionError) as error:
        return b"", ErrorInfo("InvalidJson", f"the command wrote a result that is not valid JSON: {error}")
    return (b"", too_large) if len(result) > RESULT_BYTES_MAX else (result, None)


def _to_single_line_json(text: bytes) -> bytes:
    """Reformat JSON as one line. Raises ValueError or RecursionError.

    Valid JSON only loses its whitespace, so its numbers keep all their digits. NaN and Infinity become strings.
    """
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError:
        return to_standard_json(text)
    return msgspec.json.format(text.strip(), indent=-1)


def _parse_error(text: bytes) -> ErrorInfo | None:
    """Parse an error file: a JSON object with the optional strings "type", "message" and "traceback", or plain text."""
    if not text:
        return None
    try:
        reported = msgspec.json.decode(text, type=ReportedError)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return error_info("TaskError", text.decode(errors="replace"))
    return error_info(reported.type or "TaskError", reported.message, reported.traceback)


def _parse_progress(text: bytes) -> AttemptProgress:
    """Parse the last line of a command's progress file, such as "0.4 epoch 3", "3/10" or "40%".

    Without such a leading number, the whole line is the progress text.
    """
    line = " ".join(text.splitlines()[-1].decode(errors="replace").split())
    first, _, rest = line.partition(" ")
    fraction = _parse_fraction(first)
    if fraction is not None and 0 <= fraction <= 1:
        return AttemptProgress(fraction, rest).bounded()
    return AttemptProgress(None, line).bounded()


def _parse_fraction(word: str) -> float | None:
    """Parse "0.4", "4/10" or "40%". Return None for anything else."""
    try:
        if word.endswith("%"):
            return float(word.removesuffix("%")) / 100
        done, _, total = word.partition("/")
        return float(done) / float(total or 1)
    except ValueError, ZeroDivisionError:
        return None


def read_if_possible(path: str, bytes_max: int, *, from_end: bool = False) -> bytes:
    """Read up to `bytes_max` from the start or end of an untrusted file, stripped of whitespace. Empty on error."""
    try:
        return _read_untrusted(path, bytes_max, from_end=from_end).strip()
    except OSError:
        return b""


def _read_untrusted(path: str, bytes_max: int, *, from_end: bool = False) -> bytes:
    """Read up to `bytes_max` from the start or end of a regular file, without following symlinks. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        return os.pread(fd, bytes_max, max(0, status.st_size - bytes_max) if from_end else 0)
    finally:
        os.close(fd)
