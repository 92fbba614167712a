"""Encodes a batch as a task with its files, and decodes that task's result into outcomes."""

import pickle
import re
import sys
from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import suppress
from io import BytesIO
from typing import Any

from msgspec import Struct

from taskd.client import submission
from taskd.client.errors import TaskdError
from taskd.client.files.task_files import TaskFiles
from taskd.client.futures.batches import PickledCall
from taskd.client.futures.blobs import Blob, BlobCache
from taskd.client.futures.executor_files import ExecutorFiles
from taskd.client.futures.module_upload import UserModules
from taskd.client.futures.outcomes import Outcomes
from taskd.client.futures.serialization import ARGUMENTS_BYTES_MAX, PROTOCOL, Pickled
from taskd.client.responses import Result
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN

# Matches the name of a file. A pickle in base64 begins with a "g", so it never matches.
FILE_NAME = re.compile(ARCHIVE_NAME_PATTERN)
DOWNLOAD_TRIES_MAX = 3  # Tries per result. A failover interrupts a download.


class Initializer(Struct, frozen=True):
    """What each process loads and calls first."""

    variables: Pickled | None
    function_and_arguments: Pickled


class WorkingDirectory(Struct, frozen=True):
    """The client's directory in which calls run if the worker has it."""

    path: str = ""
    submit_dir: dict[str, Any] | None = None  # see `current_directory`; None if calls run in a scratch directory


class TaskCodec:
    """Encodes and decodes an Executor's tasks. Methods block during file transfers, and raise TaskdError."""

    def __init__(
        self,
        files: TaskFiles,
        blobs: BlobCache,
        modules: UserModules,
        executor_files: ExecutorFiles,
        params: dict[str, Any],
    ) -> None:
        """All tasks share `params`, and the options and archives in `executor_files`, which `files` has uploaded."""
        self.initializer: Initializer | None = None
        self.directory = WorkingDirectory()
        self._files = files
        self._blobs = blobs
        self._modules = modules
        self._executor_files = executor_files
        self._params = params
        # The names of the files that the cluster should have.
        self._uploaded_names: set[str] = set(executor_files.archives)

    def encode(self, calls: list[PickledCall], task_id: str) -> tuple[bytes, list[Blob]]:
        """Upload the task's files that the cluster is missing, and return the task's JSON and its blobs.

        The caller must hold the blobs until the task has finished, because a dropped blob's file is released.
        """
        first = calls[0]
        shared = {"function": first.function, "variables": first.variables.pickled}
        if self.initializer is not None:
            shared["initial_variables"] = self.initializer.variables
            shared["initializer"] = self.initializer.function_and_arguments
        payload: dict[str, Any] = {"calls": [call.arguments.to_wire() for call in calls]}
        if "taskd.joblib" in sys.modules:
            payload["has_joblib_backend"] = True
        modules = self._modules.archive()
        blobs = [modules, *(blob for call in calls for blob in call.arguments.blobs())]
        for name, pickled in shared.items():
            if pickled is not None:
                payload[name] = pickled.to_wire()
                blobs += pickled.blobs()

        params = {**self._params, "directory": self.directory.path, "modules": modules.name}
        data = pickle.dumps(payload, PROTOCOL)
        if len(data) > ARGUMENTS_BYTES_MAX:
            blobs.append(self._blobs.get(data)[0])
            params["work"] = blobs[-1].name
        else:
            params["work"] = b64encode(data).decode()
        blobs = list(dict.fromkeys(blobs))
        names = self._upload(blobs)
        options = {"name": first.name, **self._executor_files.options, "id": task_id, "send": names}
        if self.directory.submit_dir is not None:
            options["submit_dir"] = self.directory.submit_dir
        # `encode_head` leaves the object open.
        return submission.encode_head("python", options, params=params) + b"}", blobs

    def _upload(self, blobs: Iterable[Blob]) -> list[str]:
        """Upload the files that the cluster is missing, and return the names for the task's `send` field."""
        names = [*self._executor_files.send]
        for name in self._executor_files.archives:
            if name not in self._uploaded_names:
                self._files.upload(name)
                self._uploaded_names.add(name)
        for blob in blobs:
            if blob.name not in self._uploaded_names:
                self._files.store(blob.data)
                self._uploaded_names.add(blob.name)
            names.append(blob.name)
        return names

    def on_files_lost(self, names: Iterable[str] | None) -> None:
        """Mark these files as missing from the cluster, so that they are uploaded again. None means all files."""
        if names is None:
            self._uploaded_names.clear()
        else:
            self._uploaded_names.difference_update(names)

    def decode(self, result: Result) -> Outcomes:
        """Decode the return values and exceptions in a task's result, downloading them if they are large."""
        text = result.result["calls"]
        data = self._download(text) if FILE_NAME.fullmatch(text) else b64decode(text)
        calls = pickle.loads(data)  # noqa: S301  # see docs/explanation/security.md
        output_bytes = result.result.get("stdout_bytes", 0) + result.result.get("stderr_bytes", 0)
        return Outcomes(result.id, result.result["took"], calls, output_bytes)

    def _download(self, name: str, tries: int = DOWNLOAD_TRIES_MAX) -> bytes:
        """Download a task's pickled results, with up to `tries` tries, and then let the cluster delete the file."""
        file = BytesIO()
        try:
            self._files.get(name, 0, file)
        except TaskdError:
            if tries == 1:
                raise
            return self._download(name, tries - 1)
        self._release([name])
        return file.getvalue()

    def release_unused_files(self) -> None:
        """Let the cluster delete the files that no call still needs."""
        self._release(self._blobs.pop_unused())

    def release_all_files(self) -> None:
        """Release the files of an Executor that has shut down. Its module archive is kept for the next run."""
        self._release([*self._blobs.pop_unused(), *self._blobs.in_use()])

    def _release(self, names: Iterable[str]) -> None:
        with suppress(TaskdError):  # The cluster deletes the files later in any case.
            for name in names:
                self._uploaded_names.discard(name)
                self._files.forget(name)
