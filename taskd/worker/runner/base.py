"""Shared by all runners: the runner interface, the task environment, and outcome reporting.

A runner executes attempts of one kind (commands, handlers, functions or HTTP calls) and reports when they start and how
they finish. It makes no decisions: the core handles time limits, retries and the meaning of signals.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import ArrayTask, ErrorInfo, Outcome, Report, encode, error_info, escape_surrogates
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

OnProgress = Callable[[list[AttemptStarted], list[AttemptEnded]], None]

STARTED_AFTER_S = 0.01  # An attempt that finishes sooner is never reported as started.

# The variables that a task inherits from the daemon by default. The others may contain secrets.
INHERITED = ("PATH", "HOME", "LANG", "LC_*", "TZ", "USER", "LOGNAME", "SHELL")
# Never inherited, even if a pattern like "L*" matches: taskd's own variables, and variables that change which code a
# program runs.
NEVER_INHERITED = (
    "LD_*",
    "PYTHON*",
    "TASKD_*",
    "NOTIFY_SOCKET",
    "LISTEN_*",
    "BASH_ENV",
    "ENV",
    "CREDENTIALS_DIRECTORY",
)
# Handlers get all other variables of the daemon.
NOT_FOR_HANDLERS = (
    "TASKD_*",
    # These describe the user and the directories of a process. The supervisor sets them.
    *("HOME", "USER", "LOGNAME", "SHELL", "PWD", "OLDPWD", "TMPDIR", "XDG_RUNTIME_DIR"),
    # systemd sets these for the daemon.
    *("NOTIFY_SOCKET", "LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PID", "WATCHDOG_PID", "WATCHDOG_USEC"),
    *("INVOCATION_ID", "JOURNAL_STREAM", "SYSTEMD_EXEC_PID", "MAINPID", "MANAGERPID", "MEMORY_PRESSURE_*"),
    *("RUNTIME_DIRECTORY", "STATE_DIRECTORY", "CACHE_DIRECTORY", "LOGS_DIRECTORY"),
    *("CONFIGURATION_DIRECTORY", "CREDENTIALS_DIRECTORY"),
)
GPU_SELECTORS = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
PATH_DEFAULT = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class TaskRunner(Protocol):
    """Runs attempts of one kind of task. Must be used from a single event loop.

    The constructor takes an `on_progress` callback, which the runner calls on the event loop, never from inside
    `start`, `terminate` or `kill`. Each attempt passed to `start` is reported as finished exactly once. No method
    raises because of a task, its spec or the machine.
    """

    async def open(self) -> None:
        """Initialize the runner. Raises OSError if the machine does not allow it."""

    def start(self, requests: list[LaunchRequest]) -> None:
        """Start these attempts now. The core has already checked that slots are free."""

    def terminate(self, key: AttemptKey) -> None:
        """Ask an attempt to stop. Unknown attempts are ignored.

        If the request arrives while the attempt is running, its outcome is never OK, whatever it returns: a program
        that saves its state and exits with 0 has not completed its work.
        """

    def kill(self, key: AttemptKey) -> None:
        """Kill an attempt and all processes that it started. An unknown attempt is ignored."""

    async def close(self) -> None:
        """Kill any running attempts, report their outcomes, and release all resources."""


class WorkerContext(Struct, frozen=True):
    """A worker's paths and identity, shared by all its tasks."""

    directory: Path  # <state>/worker
    socket: str  # the path of this daemon's API socket
    worker: str  # this worker's store ID, 32 hex digits
    runs_as_submitter: bool = False  # Commands run as the users who submitted them.

    def environment(self, key: AttemptKey, array_task: ArrayTask | None) -> dict[str, str]:
        """Return the environment variables that identify an attempt."""
        variables = {
            "TASKD_TASK_ID": key.task_text,
            "TASKD_ATTEMPT": str(key.number),
            "TASKD_FENCE": key.fence,
            "TASKD_SOCKET": self.socket,
        }
        return variables if array_task is None else variables | array_task.variables()


def base_environment(inherited: Sequence[str] = INHERITED) -> dict[str, str]:
    """Return the daemon's environment variables that match the `inherited` patterns. PATH is always set."""
    variables = {}
    for name, value in os.environ.items():
        if _matches_any(name, inherited) and not _matches_any(name, NEVER_INHERITED):
            variables[name] = value
    variables.setdefault("PATH", PATH_DEFAULT)
    return variables


def handler_environment() -> dict[str, str]:
    """Return the daemon's environment variables that handler processes inherit: all except NOT_FOR_HANDLERS.

    Handlers get more than commands do, because their code belongs to the worker's operator. They see GPUs under the
    numbers that TASKD_RESOURCE_GPUS uses, which are those of nvidia-smi.
    """
    variables = {}
    for name, value in os.environ.items():
        renumbers_gpus = name in GPU_SELECTORS and value not in ("", "-1")  # These two values hide all GPUs.
        if not _matches_any(name, NOT_FOR_HANDLERS) and _is_unicode(name + value) and not renumbers_gpus:
            variables[name] = value
    return variables | {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _is_unicode(text: str) -> bool:
    """Whether the text is free of surrogates, which Python uses for bytes that are not valid UTF-8."""
    return escape_surrogates(text) == text


def attempt_ended(
    key: AttemptKey, outcome: Outcome, report: Report, started_utc: float = 0.0, ended_utc: float | None = None
) -> AttemptEnded:
    """Build the message that reports a finished attempt.

    `started_utc` is 0 if the attempt never started, and `ended_utc` defaults to now.
    """
    return AttemptEnded(key, int(outcome), started_utc, time.time() if ended_utc is None else ended_utc, encode(report))


def spawn_failed(key: AttemptKey, error: ErrorInfo) -> AttemptEnded:
    """Build the message for an attempt that failed to start."""
    return attempt_ended(key, Outcome.SPAWN_FAILED, Report(error=error))


def log_runner_event(level: int, event: str, **fields: object) -> None:
    logging.getLogger("taskd").log(level, event, extra={"fields": fields})


class OutcomeBuffer:
    """Collects a runner's finished attempts and reports them in one batch per event loop iteration."""

    def __init__(self, on_progress: OnProgress) -> None:
        self._on_progress = on_progress
        self._pending: list[AttemptEnded] = []

    def add(self, attempt: AttemptEnded) -> None:
        if not self._pending:
            asyncio.get_running_loop().call_soon(self._flush)
        self._pending.append(attempt)

    def add_file_error(self, key: AttemptKey, error: OSError) -> None:
        """Report an attempt that failed to start because the worker could not create or open its files."""
        self.add(spawn_failed(key, error_info(MACHINE_ERROR, f"the worker cannot create the task's files: {error}")))

    def close(self) -> None:
        """Report all buffered outcomes now."""
        self._flush()

    def _flush(self) -> None:
        if self._pending:
            batch = self._pending
            self._pending = []
            self._on_progress([], batch)
