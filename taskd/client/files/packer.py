"""Hashes the file and input archives of new tasks, and records the paths that they came from."""

import io
import json
import os
import re
import shutil
from binascii import b2a_base64
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, BinaryIO

from msgspec.structs import replace

from taskd.client import endpoints
from taskd.client.draft import TaskDraft
from taskd.client.files import records, task_inputs
from taskd.client.files.archives import Archives
from taskd.client.files.records import SubmissionRecord, archives_key
from taskd.client.files.task_inputs import RetryInputs, TaskInputs
from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice, WorkerSystems
from taskd.client.request import split_command
from taskd.client.responses import decode_nodes
from taskd.client.transport import Transport
from taskd.files.archive import Sink
from taskd.util.formats.limits import ARCHITECTURE_PATTERN, INPUT_BYTES_MAX

ARRAY_INPUT_BYTES_MAX = 32 << 10  # Lower for arrays, because each array task has a copy.
PENDING_MAX = 10_000  # most records waiting for their task IDs
_PYTHON_LABEL = re.compile(r"python\.(3\.(?:9|1[0-9]))")
ARCHITECTURES_MAX = 8


class Packer:
    """Adds the files of tasks to `archives`. Uploading is left to `TaskFiles`, when the leader requests it."""

    def __init__(self, api: Transport, archives: Archives) -> None:
        self.has_files = False  # whether any submission so far can have files to upload or fetch
        self._api = api
        self._archives = archives
        self._pending: dict[tuple[str, ...], SubmissionRecord] = {}  # by `archives_key` and command arguments

    def input_fields(self, data: bytes | BinaryIO | None, *, is_array: bool) -> dict[str, str]:
        """Return the API field for standard input: inline `input` if small, `input_file` if large, none if empty."""
        if not data:
            return {}
        bytes_max = ARRAY_INPUT_BYTES_MAX if is_array else INPUT_BYTES_MAX
        file = io.BytesIO(data) if isinstance(data, bytes) else data
        start = file.tell()
        head = file.read(bytes_max + 1)
        if len(head) <= bytes_max:
            return {"input": b2a_base64(head, newline=False).decode()} if head else {}

        def write_input(sink: Sink) -> None:
            file.seek(start)
            shutil.copyfileobj(file, sink)

        self._archives.check_total(file.seek(0, os.SEEK_END) - start)
        self.has_files = True
        return {"input_file": self._archives.add("the input", write_input)}

    def collect_inputs(
        self,
        task: TaskDraft,
        directory: str,
        command_args: Sequence[str],
        environment_choice: EnvironmentChoice = NO_CHOICE,
        retry: RetryInputs | None = None,
    ) -> TaskInputs:
        """Find the local files to send with a task, and hash their archives without uploading them.

        See `task_inputs.collect_inputs` for arguments and errors.
        """
        return task_inputs.collect_inputs(
            task,
            directory,
            command_args,
            self._archives,
            self._query_workers,
            environment_choice=environment_choice,
            retry=retry,
        )

    def _query_workers(self) -> WorkerSystems:
        """Query the daemon for the nodes' Python versions and CPU architectures, according to their labels."""
        nodes = decode_nodes(self._api.request(endpoints.nodes())).nodes
        labels = {label for node in nodes for label in node.labels}
        pythons = {match[1] for label in labels if (match := _PYTHON_LABEL.fullmatch(label))}
        architectures = dict(Counter(node.labels.get("arch", "") for node in nodes).most_common(ARCHITECTURES_MAX))
        return WorkerSystems(pythons, {name for name in architectures if re.fullmatch(ARCHITECTURE_PATTERN, name)})

    def add_pending(
        self, task: TaskDraft, inputs: TaskInputs, command_args: Sequence[str], directory: str, to: str
    ) -> None:
        """Hold the record of a new task's local paths until `on_accepted` receives the task's ID."""
        if task.fetch or references_files(inputs.fields):
            self.has_files = True
        record = SubmissionRecord.create(directory, to).with_inputs(task, command_args, inputs)
        key = record.archives, *command_args
        self._pending.pop(key, None)
        self._pending[key] = record
        if len(self._pending) > PENDING_MAX:
            del self._pending[next(iter(self._pending))]

    def on_accepted(self, body: bytes, response: bytes) -> None:
        """Save the pending records of newly accepted tasks in the user's cache, for later fetches and retries.

        `body` is the request JSON, and `response` is the daemon's response with the task IDs.
        """
        submitted = json.loads(body)
        ids = json.loads(response)["ids"]
        accepted = {}
        for task_id, task in zip(ids, submitted if isinstance(submitted, list) else [submitted], strict=True):
            self._archives.known.pop(task.get("input_file", ""), None)  # Free the input, which may be large.
            if any(task.get(name) for name in ("fetch", *task_inputs.FIELDS)):
                archives = archives_key(task)
                command_args = split_command(task.get("argv") or task.get("shell") or ())
                # With --from-json, the files are hashed once for all commands.
                record = self._pending.get((archives, *command_args)) or self._pending.get((archives,))
                accepted[task_id] = replace(record or SubmissionRecord.create(), fetch=tuple(task.get("fetch", ())))
        records.save(accepted)


def references_files(fields: Mapping[str, Any]) -> bool:
    """Whether a task with these API fields has files to upload or fetch."""
    return any(fields.get(name) for name in ("fetch", "input_file", *task_inputs.FIELDS))
