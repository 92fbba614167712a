"""Sweeps with files, submitted and fetched as a user would. Each task's result depends on every byte that was sent."""

import fcntl
import hashlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from taskd.client import Client
from taskd.client.responses import Result
from taskd.errors import TaskdError
from taskd.files.archive import INLINE_BYTES_MAX
from tests.faults.lab import HEALTHY_WORKER, WORKER, Lab
from tests.support.package_index import write_files

# Reads its inputs before the gate and writes its results after it. A fault injected at the gate therefore cannot change
# files while the command is reading them, which taskd could not prevent.
TASK_SCRIPT = """\
set -e
number=$1 gate=$2 seconds=$3
shift 3
digest=$({ echo "$number"; "$@"; cat sent set/*; } | sha256sum | cut -d ' ' -f 1)
touch "$gate/$number"
flock --shared "$gate" true
sleep "$seconds"
{ echo "$digest"; cat sent; } > result
echo "{\\"digest\\": \\"$digest\\"}"
"""
IN_SHARED_DIRECTORY = '(cd "$TASKD_TASK_DIR" && sh "$0" "$@") && mkdir "$1" && cp "$TASKD_TASK_DIR/result" "$1"'
TOOL_OUTPUT = "ours"
DATA_FILES = 4
POLL_S = 0.5
RETRY_INTERVAL_S = 5.0
FINAL_STATES = ("succeeded", "failed", "cancelled", "timed_out", "expired")


@dataclass(frozen=True)
class SweepWorkload:
    """The shape of a sweep. Each task runs `tool`, which prints TOOL_OUTPUT if the right executable is found."""

    task_count: int = 3
    task_s: float = 0.2
    data_bytes: int = 1 << 20
    options: tuple[str, ...] = ("--software", "lab")
    tool: tuple[str, ...] = ("whoami",)  # The system has a program of this name too.
    is_for_one_worker: bool = True  # False: the healthy worker may run it too.
    shared_directory: Path | None = None  # If set, tasks run there (--cwd) and write results there (no --fetch).


def install_software(lab: Lab) -> None:
    """Install the software `lab` on each worker."""
    for machine in (WORKER, HEALTHY_WORKER):
        directory = write_files(
            lab.directory / machine / "software/lab", {"bin/whoami": f"#!/bin/sh\necho {TOOL_OUTPUT}\n"}
        )
        (directory / "bin/whoami").chmod(0o755)
        lab.settings[machine]["TASKD_WORKER_SOFTWARE"] = f"lab={directory}"


def new_inputs(directory: Path, data_bytes: int) -> Path:
    """Fill a directory with new random files. `sent` makes each result too large to be inlined in a report."""
    data = {f"set/{number}": os.urandom(data_bytes // DATA_FILES) for number in range(DATA_FILES)}
    return write_files(directory, {"entry.sh": TASK_SCRIPT, "sent": os.urandom(2 * INLINE_BYTES_MAX), **data})


class Sweep:
    """One sweep, from `taskd submit` to `taskd fetch`. Like a user, it reruns a CLI command that fails.

    Its tasks have no retries.
    """

    def __init__(self, lab: Lab, name: str, inputs: Path, workload: SweepWorkload, *options: str) -> None:
        self.name = name
        self.step = "is being submitted"
        self.results: list[Result] = []  # set once all tasks have finished
        self._lab = lab
        self._inputs = inputs
        self._workload = workload
        self._options = options
        self._id = ""
        self._gate = lab.directory / "gates" / name
        self._gate.mkdir(parents=True)
        self._fetched = workload.shared_directory or lab.directory / "fetched" / name
        self._last_error = ""
        self._has_finished = threading.Event()
        self._is_abandoned = threading.Event()

    @property
    def has_finished(self) -> bool:
        """Whether all tasks have finished and the files of the successful ones were fetched."""
        return self._has_finished.is_set()

    @contextmanager
    def running(self) -> Iterator[Sweep]:
        """Simulate the user in a thread for the duration of the block."""
        with ThreadPoolExecutor(1) as thread:
            future = thread.submit(self._simulate_user)
            try:
                yield self
            finally:
                self._is_abandoned.set()
            with suppress(_Abandoned):
                future.result()

    @contextmanager
    def gate_closed(self) -> Iterator[None]:
        """Hold tasks in the middle of their command for the duration of the block."""
        gate = os.open(self._gate, os.O_RDONLY)
        try:
            fcntl.flock(gate, fcntl.LOCK_EX)
            yield
        finally:
            os.close(gate)

    def at_gate(self) -> set[int]:
        """Return the indexes of the tasks that have reached the gate."""
        return {int(path.name) for path in self._gate.iterdir()}

    def wrong_results(self) -> Iterator[str]:
        """Yield a description of each successful task whose result file or last output line is wrong."""
        sent = (self._inputs / "sent").read_bytes()
        data = b"".join(path.read_bytes() for path in sorted(self._inputs.glob("set/*")))
        for task in self.results:
            if not task.is_success:
                continue
            digest = hashlib.sha256(f"{task.index}\n{TOOL_OUTPUT}\n".encode() + sent + data).hexdigest()
            file = self._fetched / str(task.index) / "result"
            if not file.exists():
                yield f"task {task.index} has no result file"
            elif file.read_bytes() != f"{digest}\n".encode() + sent:
                yield f"task {task.index} has wrong file contents"
            elif task.result != {"digest": digest}:
                yield f"task {task.index} has the result {task.result}, which is not what it printed"

    def describe(self) -> str:
        """Describe the sweep's progress, for the message of a failed cell."""
        explained = self._lab.get(f"/v1/tasks/{self._id}/explain") if self._id else None
        return f"the sweep {self.name!r} {self.step}: {self._last_error or (explained or {}).get('text')}"

    # -- The user ------------------------------------------------------------------------------------------------------

    def _simulate_user(self) -> None:
        workload = self._workload
        files = ("--send", "entry.sh", "--send", "sent", "--data", "set")
        shared = workload.shared_directory
        result_options = ("--cwd", str(shared)) if shared else ("--fetch", "result")
        shell = ("sh", "-c", IN_SHARED_DIRECTORY) if shared else ("sh",)
        command = (*shell, "entry.sh", "{n}", str(self._gate), str(workload.task_s), *workload.tool)
        options = ("--each", f"n=1-{workload.task_count}", *files, *result_options, *workload.options, *self._options)
        self._id = self._taskd("submit", *options, "--", *command).strip()
        self.step = "has not finished"
        while (self._lab.get(f"/v1/tasks/{self._id}") or {}).get("state") not in FINAL_STATES:
            self._pause(POLL_S)
        self.step = "is being fetched"
        self.results = self._results()
        if not shared and any(task.is_success for task in self.results):
            self._taskd("fetch", self._id, "--force", "--to", f"{self._fetched}/{{#}}")
        self._has_finished.set()

    def _results(self) -> list[Result]:
        while True:
            with suppress(TaskdError), Client(self._lab.daemon(HEALTHY_WORKER).socket) as client:
                return list(client.handle(self._id).results())
            self._pause(RETRY_INTERVAL_S)

    def _taskd(self, *arguments: str) -> str:
        """Rerun a taskd command until it succeeds, and return its stdout."""
        while (process := self._run(arguments)).returncode != 0:
            self._last_error = " ".join(process.stderr.split())
            self._pause(RETRY_INTERVAL_S)
        self._last_error = ""
        return process.stdout

    def _run(self, arguments: Sequence[str]) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "taskd", *arguments]
        env = {**os.environ, "TASKD_SOCKET": str(self._lab.daemon(HEALTHY_WORKER).socket)}
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, cwd=self._inputs, env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True
        ) as process:
            while not self._is_abandoned.is_set():
                with suppress(subprocess.TimeoutExpired):
                    output, errors = process.communicate(timeout=POLL_S)
                    return subprocess.CompletedProcess(command, process.returncode, output, errors)
            process.kill()
        raise _Abandoned

    def _pause(self, seconds: float) -> None:
        if self._is_abandoned.wait(seconds):
            raise _Abandoned


class _Abandoned(Exception):
    """Raised when the cell ends before the sweep does."""
