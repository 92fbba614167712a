"""Interrupts a long-running program, manually or as a task, and reads from its output which step it resumed at."""

import json
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.others.isolated_machines import ProcessNamespace
from tests.others.long_programs import SOURCES, LongProgram, steps_by_run

WAIT_S = 240


class StepLog:
    """The combined output of all runs of a program."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def runs(self) -> list[list[int]]:
        return steps_by_run(self.path.read_text(errors="replace"))

    def tail(self) -> str:
        return self.path.read_text(errors="replace")[-3000:]

    def wait_for_steps(self, writer: subprocess.Popen[bytes], earlier_runs: int) -> None:
        """Wait until a new run has saved one step and started the next."""
        deadline = time.monotonic() + WAIT_S
        while True:
            has_exited = writer.poll() is not None
            if any(len(steps) > 1 for steps in self.runs()[earlier_runs:]):
                return
            assert not has_exited, f"the program exited:\n{self.tail()}"
            assert time.monotonic() < deadline, f"the program is making no progress:\n{self.tail()}"
            time.sleep(0.1)


class ManualRun(NamedTuple):
    result: str
    timeout_s: int  # enough to start up and save a few steps under this machine's current load


def run_manually(program: LongProgram, home: Path, signals: list[signal.Signals]) -> ManualRun:
    """Produce the reference result: interrupt the program with each signal, and restart it in the same directory."""
    directory = shutil.copytree(SOURCES, home / "work")
    log = StepLog(home / "output")
    slow = home / "slow"
    slow.touch()
    longest_s = 0.0
    with ExitStack() as cleanup:

        def start() -> ProcessNamespace:
            started = ProcessNamespace(program.command(slow), directory, {"HOME": str(home)}, log.path)
            cleanup.callback(started.kill_all)
            return started

        for earlier_runs, signal_number in enumerate(signals):
            started_at = time.monotonic()
            running = start()
            log.wait_for_steps(running.process, earlier_runs)
            longest_s = max(longest_s, time.monotonic() - started_at)
            running.kill_all(signal_number)
        slow.unlink()
        assert start().process.wait(WAIT_S) == 0, log.tail()
    for before, after in pairwise(log.runs()):
        assert after[0] >= before[-1], "the program does not resume when restarted manually"
    return ManualRun(program.result_in(directory), timeout_s=round(1.5 * longest_s) + 10)


class LongTask:
    """A --resume task and its retries, driven through the CLI as their owner.

    Lost work does not fail a test immediately. It is collected in `failures`, so that one run reports on every
    interruption.

    Args:
        shell: Returns the argv that runs a shell command as the owner, in a copy of trainings/.
    """

    def __init__(self, program: LongProgram, shell: Callable[[str], list[str]], log: Path, cleanup: ExitStack) -> None:
        self.program = program
        self.failures: list[str] = []
        self._shell = shell
        self._log = StepLog(log)
        self._cleanup = cleanup
        self._id = ""
        self._checked_runs = 0
        self._snapshot_step: int | None = None  # Steps after this one may be lost with the worker.

    def taskd(self, *arguments: str) -> str:
        return self.run_shell(shlex.join(["taskd", *arguments]))

    def run_shell(self, line: str) -> str:
        result = subprocess.run(self._shell(line), capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert result.returncode == 0, f"{line}: {result.stdout}{result.stderr}\n{self.failures}"
        return result.stdout.strip()

    def show(self) -> dict[str, Any]:
        detail: dict[str, Any] = json.loads(self.taskd("show", self._id, "--json"))
        return detail

    def attempts(self) -> list[tuple[str, str | None]]:
        """The worker and the outcome of each attempt since the last `taskd retry`."""
        return [(attempt["worker_name"], attempt["outcome"]) for attempt in self.show()["attempts"]]

    def submit(self, slow: Path, *options: str) -> None:
        files = ["--resume", "--send", ".", "--fetch", self.program.fetch]
        self._follow(self.taskd("submit", *files, *options, "--", *self.program.command(slow)))
        self._log.wait_for_steps(self._follower, 0)
        self._checked_runs = 1

    def cancel(self) -> None:
        self.taskd("cancel", self._id)
        assert self.wait() == "cancelled"
        self._check_resume_steps("the timeout")  # On a busy machine, the task may have timed out again.

    def retry_without_timeout(self) -> None:
        self._follow(self.taskd("retry", self._id, "--quiet", "--timeout", "0"))

    def expect_snapshot(self, within_s: float) -> None:
        """Wait for a snapshot that includes all steps so far."""
        self._snapshot_step = self._log.runs()[-1][-1]
        since_utc = time.time()
        while (self.show().get("snapshotted") or 0) <= since_utc:
            if time.time() > since_utc + within_s:
                self.failures.append(f"no snapshot was taken within {within_s} s")
                return
            time.sleep(2)

    def expect_resume(self, after: str) -> None:
        self._log.wait_for_steps(self._follower, self._checked_runs)
        self._check_resume_steps(after)

    def expect_result(self, expected: str, read_result: Callable[[], str]) -> None:
        assert self.wait() == "succeeded", f"{self.failures}\n{self._log.tail()}"
        self.taskd("fetch", self._id)
        if (result := read_result()) != expected:
            self.failures.append(f"the task succeeded with {result!r}, but the manual run produced {expected!r}")

    def wait(self) -> str:
        """Wait for the task to finish and return its final state."""
        self._follower.wait(WAIT_S)
        return str(self.show()["state"])

    def _follow(self, task_id: str) -> None:
        self._id = task_id
        with self._log.path.open("ab") as log:
            self._follower = subprocess.Popen(self._shell(f"exec taskd logs -f {task_id}"), stdout=log, stderr=log)
        self._cleanup.enter_context(self._follower)
        self._cleanup.callback(self._follower.kill)

    def _check_resume_steps(self, interruption: str) -> None:
        runs = self._log.runs()
        for before, after in pairwise(runs[self._checked_runs - 1 :]):
            saved = before[-1] if self._snapshot_step is None else self._snapshot_step
            report = f"after {interruption} at step {saved}, the program resumed at step {after[0]}"
            print(report)
            if after[0] < saved:
                self.failures.append(report)
        self._checked_runs = len(runs)
        self._snapshot_step = None
