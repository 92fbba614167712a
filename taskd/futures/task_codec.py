"""Turns a batch into a task with its files, and the result of that task into outcomes."""

from __future__ import annotations

import pickle
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from io import BytesIO
from typing import Any

from msgspec import Struct

from taskd.client import submission
from taskd.client.errors import TaskdError
from taskd.client.files import TaskFiles
from taskd.client.models import Result
from taskd.files.archive import NAME_PATTERN
from taskd.futures.batches import PickledCall
from taskd.futures.blobs import Blob, BlobCache
from taskd.futures.module_upload import OwnModules
from taskd.futures.outcomes import Outcomes
from taskd.futures.serialization import ARGUMENTS_BYTES_MAX, PROTOCOL, Pickled

FILE_NAME = re.compile(NAME_PATTERN)  # A pickle in base64 begins with a "g", so it is never such a name.
DOWNLOADS_MAX = 3  # Of one result, because a change of leaders breaks a download off.


class Initializer(Struct, frozen=True):
    """What each process loads and calls first."""

    variables: Pickled | None
    function_and_arguments: Pickled


class TaskCodec:
    """The tasks of one Executor. Its methods block while files move, and raise TaskdError."""

    def __init__(
        self,
        files: TaskFiles,
        blobs: BlobCache,
        modules: OwnModules,
        options: Mapping[str, Any],
        params: dict[str, Any],
    ) -> None:
        """`options` and `params` are the same for all tasks. `params["send"]` names archives that `files` knows."""
        self.initializer: Initializer | None = None
        self._files = files
        self._blobs = blobs
        self._modules = modules
        self._options = options
        self._params = params
        self._to_upload_again: set[str] = set()

    def encode(self, calls: list[PickledCall], task_id: str) -> bytes:
        """The JSON of a task. Its files are uploaded, unless that was done before."""
        first = calls[0]
        shared = {"function": first.function, "variables": first.variables.pickled}
        if self.initializer is not None:
            shared["initial_variables"] = self.initializer.variables
            shared["initializer"] = self.initializer.function_and_arguments
        work: dict[str, Any] = {"calls": [call.arguments.for_process() for call in calls]}
        modules = self._modules.archive()
        blobs = [modules, *(blob for call in calls for blob in call.arguments.blobs())]
        for name, pickled in shared.items():
            if pickled is not None:
                work[name] = pickled.for_process()
                blobs += pickled.blobs()

        params = {**self._params, "modules": modules.name}
        data = pickle.dumps(work, PROTOCOL)
        if len(data) > ARGUMENTS_BYTES_MAX:
            blobs.append(self._blobs.get(data)[0])
            params["work"] = blobs[-1].name
        else:
            params["work"] = b64encode(data).decode()
        names = self._upload(dict.fromkeys(blobs))
        options = {"name": first.name, **self._options, "id": task_id, "send": names}
        return submission.head("python", options, params=params) + b"}"

    def _upload(self, blobs: Iterable[Blob]) -> list[str]:
        """Returns the names of all files of the task."""
        names: list[str] = [*self._params["send"]]
        for name in self._to_upload_again.intersection(names):
            self._files.upload(name)
        for blob in blobs:
            if not blob.is_uploaded or blob.name in self._to_upload_again:
                self._files.store(blob.data)
                blob.is_uploaded = True
            names.append(blob.name)
        self._to_upload_again.difference_update(names)
        return names

    def on_files_lost(self, names: Iterable[str] | None) -> None:
        """The cluster lacks these files. None: any of them."""
        if names is None:
            names = [*self._blobs.in_use(), *self._params["send"], self._modules.archive().name]
        self._to_upload_again.update(names)

    def decode(self, result: Result) -> Outcomes:
        """The outcomes in the result of a task. Large ones are downloaded."""
        text = result.result["calls"]
        data = self._download(text) if FILE_NAME.fullmatch(text) else b64decode(text)
        return Outcomes(result.id, result.result["took"], pickle.loads(data))  # noqa: S301  # see docs/security.md

    def _download(self, name: str, tries: int = DOWNLOADS_MAX) -> bytes:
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
        """Let the cluster delete the files that no call needs any more."""
        self._release(self._blobs.take_unused())

    def release_all_files(self) -> None:
        """The Executor has ended. The archive of its modules stays for the next run of the program."""
        self._release([*self._blobs.take_unused(), *self._blobs.in_use()])

    def _release(self, names: Iterable[str]) -> None:
        with suppress(TaskdError):  # They are deleted later in any case.
            for name in names:
                self._files.forget(name)
