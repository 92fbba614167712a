"""The `taskd doctor` check that round-trips a file through a real task on each available worker."""

import os
import tempfile
from pathlib import Path

from taskd.cli.commands.doctor_machine import FAIL, OK, Finding
from taskd.cli.commands.doctor_smoke_test import TaskVerdict, available_workers, run_smoke_test
from taskd.cli.output import plural
from taskd.cli.session import Session
from taskd.client.files.destination import Destination
from taskd.client.files.fetched_files import FetchedFiles
from taskd.client.files.task_files import TaskFiles
from taskd.client.request import Json
from taskd.client.responses import Result
from taskd.errors import TaskdError
from taskd.schema.cluster import NodeView

# The size of the test file. A smaller file would be inlined in the task's report and bypass the file store.
FILE_BYTES = 16 << 10
INPUT_FILE = "sent.bin"
RESULT_FILE = "returned.bin"


def run_file_tests(session: Session, nodes: list[NodeView]) -> list[Finding]:
    """Run a file round-trip test task as the caller on each available worker."""
    with tempfile.TemporaryDirectory(prefix="taskd-doctor-", ignore_cleanup_errors=True) as directory:
        return run_smoke_test(session, available_workers(nodes), _FileCheck(session, Path(directory)))


class _FileCheck:
    """The SmokeTest that sends a file and expects it back."""

    subject = "tasks"

    def __init__(self, session: Session, directory: Path) -> None:
        self._files = TaskFiles(session.transport)
        self._directory = directory
        self._content = os.urandom(FILE_BYTES)

    def build_tasks(self, workers: list[NodeView]) -> list[Json]:
        """Upload the test file, and return one task per worker that copies the file and returns the copy."""
        (self._directory / INPUT_FILE).write_bytes(self._content)
        (archive,) = self._files.named({"send": [self._directory / INPUT_FILE]})["send"]
        self._files.upload(archive)
        task = {"shell": f"echo begin && cat {INPUT_FILE} >{RESULT_FILE}", "send": [archive], "fetch": [RESULT_FILE]}
        return [task] * len(workers)

    def evaluate(self, result: Result, worker: NodeView) -> TaskVerdict:
        """Download the file that the task returned, and compare it with the one that was sent."""
        directory = self._directory / result.id
        try:
            FetchedFiles(self._files, Destination([RESULT_FILE], str(directory)), is_single=True).fetch_result(result)
            content = (directory / RESULT_FILE).read_bytes()
        except (TaskdError, OSError) as error:
            return TaskVerdict(FAIL, f"the result file cannot be fetched: {error}")
        if content != self._content:
            return TaskVerdict(FAIL, "the test file was corrupted in transit")
        return TaskVerdict(OK, "")

    def success_text(self, names: list[str], reason: str) -> str:
        return f"a task with a file ran on {plural(len(names), 'worker')}"

    def advice(self, name: str) -> str:
        return f"try it manually: taskd run --constraint node={name} -- true"
