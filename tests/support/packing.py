"""Packs paths as `--send` does."""

from taskd.client.draft import TaskDraft
from taskd.client.files.archives import Archives
from taskd.client.files.task_inputs import collect_inputs
from taskd.client.project.choice import WorkerSystems
from taskd.files.archive import Sink, write


def write_paths(paths: tuple[object, ...], file: Sink) -> None:
    """Write one archive of these files and directories."""
    inputs = collect_inputs(TaskDraft(send=[str(path) for path in paths]), "", (), Archives(), WorkerSystems)
    write(inputs.sent.members.values(), file)
