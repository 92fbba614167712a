"""Uploads the input files of tasks and fetches their result files.

This module blocks, so AsyncClient calls it in threads.
"""

import hashlib
import json
import logging
import os
import shlex
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, BinaryIO

from taskd.client import endpoints
from taskd.client.arrays import is_array, short_id
from taskd.client.draft import TaskDraft
from taskd.client.errors import ApiError, ConnectionLost, NoDaemon
from taskd.client.files import records, task_inputs
from taskd.client.files.archives import Archives
from taskd.client.files.destination import Destination
from taskd.client.files.fetched_files import NOT_OWNER_MESSAGE, FetchedFiles
from taskd.client.files.packer import Packer, references_files
from taskd.client.files.records import SubmissionRecord
from taskd.client.files.retried_files import RetriedFiles
from taskd.client.files.transfer import (
    FilesChanged,
    TransferCallback,
    TransferProgress,
    UploadBody,
    upload_concurrently,
)
from taskd.client.http1 import quote
from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice
from taskd.client.request import HttpRequest, split_command
from taskd.client.responses import Result, decode_detail, decode_result
from taskd.client.transport import Transport
from taskd.client.windows import worker_path
from taskd.errors import (
    Conflict,
    DiskFull,
    FilesMissing,
    Forbidden,
    InvalidRequest,
    ProtocolError,
    TooLarge,
    Unavailable,
)
from taskd.files.archive import SIZE_CHECK_NAME, WHILE_FETCHING_QUERY, HashingWriter
from taskd.files.patterns import expand_braces
from taskd.schema.tasks import TaskDetail
from taskd.util.system.paths import files_socket

# Maximum upload rounds per submission. Several are needed if the leader changes meanwhile.
UPLOAD_ROUNDS_MAX = 6
# Delay before re-uploading files, multiplied by the number of earlier rounds. After a failover, uploads briefly go to
# the former leader.
RESEND_PAUSE_S = 0.5
# A node that finds its replica of an archive corrupt aborts the download, and uses another replica next time. The
# replicas on this machine and on the schedulers may each cost one try.
DOWNLOAD_TRIES_MAX = 3

_NO_SPACE_CODES = (TooLarge.code, DiskFull.code)
_log = logging.getLogger("taskd")


class TaskFiles:
    """Uploads and downloads archives for one client.

    Args:
        api: The transport to the daemon.
        on_bytes: Called during a transfer with the number of bytes transferred so far and the total.
    """

    def __init__(self, api: Transport, on_bytes: TransferCallback = lambda moved, size: None) -> None:
        self.api = api
        self.choice = NO_CHOICE  # decisions already made about a project's environment
        self.is_sending = False  # whether files are being uploaded for a task that has not been accepted yet
        self._on_progress = on_bytes
        self._archives = Archives(self._check_size)
        self.packer = Packer(api, self._archives)

    def named(
        self,
        options: Mapping[str, Any],
        directory: str = "",
        *,
        command: Sequence[object] | str = (),
        is_array: bool = False,
        on_inputs: Callable[[task_inputs.TaskInputs], object] = task_inputs.warn_about_notes,
        to: str = "",
    ) -> dict[str, Any]:
        """Replace `send`, `data`, `project` and a large `input` with archive names. Nothing is uploaded yet.

        Args:
            options: A task's options. `input` is bytes or a seekable file.
            directory: The base for relative paths. Defaults to the current directory.
            command: The task's arguments or shell command line. With `project`, it may run a script with inline
                dependencies.
            is_array: The task is an array, which has a lower limit for inline input.
            on_inputs: Called with the files that were found, before this method returns.
            to: Where `taskd retry --wait` writes the results. Defaults to `directory`.

        Returns:
            The options in API format.

        Raises:
            OSError: A file cannot be read.
            InvalidRequest: The files cannot be packed, for example because two have the same name, or workers would be
                unable to install the project's packages.
            ApiError: The files exceed the file store's limit, or the daemon did not list the workers, whose Python
                versions a project needs.
            NoDaemon: No daemon is responding.
        """
        fields = {name: value for name, value in options.items() if name not in task_inputs.OPTIONS}
        fields |= self.packer.input_fields(fields.pop("input", None), is_array=is_array)
        task = TaskDraft.from_options(options)
        if task.has_files:
            command_args = split_command(command)
            inputs = self.gather(options, directory, command_args)
            on_inputs(inputs)
            self.packer.add_pending(task, inputs, command_args, directory, to)
            fields |= inputs.fields
        self.packer.has_files |= references_files(fields)
        return fields

    def gather(
        self, options: Mapping[str, Any], directory: str, words: Sequence[str], choice: EnvironmentChoice | None = None
    ) -> task_inputs.TaskInputs:
        """Find the local files that the options `send`, `data` and `project` specify, and hash their archives.

        Nothing is uploaded yet.

        Args:
            options: A task's options.
            directory: The base for relative paths. If empty, the current directory.
            words: The task's command, split into arguments.
            choice: Overrides the `choice` attribute.

        Returns:
            The files, and the fields for the API.

        Raises:
            OSError: A file cannot be read. The other errors of `named` are raised too.
        """
        return self.packer.collect_inputs(TaskDraft.from_options(options), directory, words, choice or self.choice)

    def _check_size(self, size: int, codes: Sequence[str] = (TooLarge.code,)) -> None:
        """Raise ApiError if the file store would reject an upload of `size` bytes with one of these codes.

        This starts an upload and aborts it when the daemon asks for the body. By default a full store is not an error,
        because it may already have the archives.
        """

        def abort_upload(_: BinaryIO) -> None:
            raise _UploadAccepted

        try:
            with self._files_transport() as transport:
                transport.request(HttpRequest("PUT", f"/v1/files/{SIZE_CHECK_NAME}", send=abort_upload, size=size))
        except _UploadAccepted, NoDaemon:
            pass  # The submission reports a missing daemon.
        except ApiError as error:
            if error.code in codes:
                raise

    def submit(self, call: HttpRequest) -> bytes:
        """Submit tasks as `request` does, and record the paths and patterns that the user specified.

        Args:
            call: The request that submits the tasks.

        Returns:
            The body of the response.

        Raises:
            ApiError: The daemon rejected the request. The other errors of `request` are raised too.
        """
        response = self.request(call)
        if call.method == "POST" and self.packer.has_files:
            self.packer.on_accepted(call.body, response)
        return response

    def request(self, call: HttpRequest, tries_left: int = UPLOAD_ROUNDS_MAX) -> bytes:
        """Send a request that references archives, uploading any that the leader is missing.

        Args:
            call: The request that submits or retries tasks.
            tries_left: How many more times files may be uploaded for this request.

        Returns:
            The body of the response.

        Raises:
            InvalidRequest: A file can no longer be read, or keeps changing during the upload.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        try:
            return self.api.request(call)
        except ApiError as error:
            names = error.details.get("archives", ())
            if error.code != FilesMissing.code or not tries_left or not self._archives.known.keys() >= set(names):
                raise
        self.is_sending = True
        time.sleep(RESEND_PAUSE_S * (UPLOAD_ROUNDS_MAX - tries_left))
        total_bytes = sum(self._archives.known[name].size_bytes for name in names)
        if len(names) > 1:
            self._check_size(total_bytes, _NO_SPACE_CODES)
        renamed: dict[str, str] = {}

        def upload_or_rehash(name: str) -> None:
            """Upload an archive. In the first round, record its new name instead if its files changed."""
            try:
                self._upload(name, progress)
            except FilesChanged:
                if tries_left < UPLOAD_ROUNDS_MAX or (new_name := self._archives.rehash(name)) == name:
                    raise
                renamed[name] = new_name  # The task was not accepted yet, so it can use the new files.

        with TransferProgress(total_bytes, self._on_progress) as progress:
            upload_concurrently(upload_or_rehash, names)
        for old_name, new_name in renamed.items():
            call = call._replace(
                body=endpoints.encode(_replace_archive_name(json.loads(call.body), old_name, new_name))
            )
        self.is_sending = False
        return self.request(call, tries_left - 1)

    def upload(self, name: str) -> None:
        """Upload an archive.

        Args:
            name: An archive name returned by `named`.

        Raises:
            InvalidRequest: A file can no longer be read, or has changed.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        with TransferProgress(self._archives.known[name].size_bytes, self._on_progress) as progress:
            self._upload(name, progress)

    def _upload(self, name: str, progress: TransferProgress) -> None:
        """Upload a previously hashed archive by packing its files again, directly into the request body.

        Raises FilesChanged if its size or hash has changed. The daemon checks the hash, so the bytes are not hashed
        again here.
        """
        description, pack, size, _ = self._archives.known[name]
        changed_error = FilesChanged(f"{description} changed while it was being sent: try again")

        def send(connection: BinaryIO) -> None:
            body = UploadBody(connection, size, changed_error, partial(progress.update, name))
            try:
                pack(body)
            except OSError as error:
                if error.filename is None:
                    raise  # The daemon stopped reading the upload. Its response gives the reason.
                raise InvalidRequest(f"{error.filename} cannot be sent: {error.strerror}") from None
            if body.sent_bytes < size:
                raise changed_error

        try:
            with self._files_transport() as transport:
                transport.request(HttpRequest("PUT", f"/v1/files/{name}", timeout_s=None, send=send, size=size))
        except ApiError as error:
            if error.code == Conflict.code:
                raise changed_error from None
            raise

    def store(self, data: bytes) -> str:
        """Upload bytes as a file that tasks can reference. The daemon does not read a file that it already has.

        Args:
            data: The contents of the file.

        Returns:
            The name of the file, which is its SHA-256 in hexadecimal.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        name = hashlib.sha256(data).hexdigest()
        with self._files_transport() as transport:
            request = HttpRequest(
                "PUT", f"/v1/files/{name}", timeout_s=None, send=lambda to: to.write(data), size=len(data)
            )
            transport.request(request)
        return name

    def _files_transport(self) -> AbstractContextManager[Transport]:
        """Return the transport for archives: a new one to the local file server, or the API's own over HTTPS."""
        if self.api.is_remote:
            return nullcontext(self.api)
        path = files_socket(self.api.path)
        return Transport(path, retry_timeout_s=self.api.retry_timeout_s, on_retry=self.api.on_retry)

    def fetch(
        self, task: str, to: str | os.PathLike[str], patterns: Sequence[str] = (), *, force: bool = False
    ) -> list[str]:
        """Fetch files as `collect` does, but raise an error if a file could not be written to its destination.

        Args:
            task: See `collect`.
            to: See `collect`.
            patterns: See `collect`.
            force: See `collect`.

        Returns:
            The paths of the files that were written.

        Raises:
            Conflict: A file could not be written to its destination. The errors of `collect` are raised too.
        """
        fetched = self.collect(task, to, patterns, force=force)
        for message in fetched.local_change_messages():
            _log.warning("%s", message)
        if fetched.problem:
            raise Conflict(fetched.problem)
        return fetched.written

    def collect(
        self,
        task: str,
        to: str | os.PathLike[str],
        patterns: Sequence[str] = (),
        *,
        force: bool = False,
        attempt: int | None = None,
    ) -> FetchedFiles:
        """Fetch the files of a task, or of all tasks of an array. For a retried task, the latest retry is used.

        Args:
            task: A task ID, or tasks of a sweep: ID.17, ID.1-20 or "ID lr=0.1".
            to: The destination directory. "{#}" expands to the array task's index, and "{name}" to the value of that
                parameter.
            patterns: Any files in the task's directory, even while it is running. Defaults to the files that it
                returned.
            force: Write all files into `to`, replacing existing ones, even if this user did not specify the patterns on
                this machine or the task did not succeed.
            attempt: With `patterns`, read this attempt's directory. It refers to the given task itself, not to its
                retry.

        Returns:
            The paths that were written, and what is missing.

        Raises:
            Forbidden: The task belongs to another user.
            OSError: A file or the directory cannot be written.
            ProtocolError: The files were corrupted in transit.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        expand_braces(patterns)  # Raises if there are too many expansions, which would match nothing.
        lines = map(decode_result, self.api.lines(endpoints.results(task, with_array=True)))
        first = next(lines)  # For a whole array, this is the array itself, and its tasks follow.
        results: Iterable[Result] = lines if is_array(first.id) else [first, *lines]
        is_single = results == [first]
        if attempt is not None and not (is_single and patterns):
            raise InvalidRequest("to fetch from an attempt, specify one task and the patterns of its files")

        detail = self._detail(first.id if is_single else first.array or first.id)
        task_id = detail.sweep or detail.id
        record = _load_records([detail]).get(detail.array or detail.id)
        if detail.newest_retry and not detail.sweep and attempt is None:
            detail = self._detail(detail.newest_retry)
            results = self._results(detail.id)
        if not detail.type:
            raise Forbidden(NOT_OWNER_MESSAGE)  # The [api] read setting hides whether the task has files.

        name = short_id(task_id) if first.index is None else task
        selection = shlex.join([name, *patterns]) + (f" --attempt {attempt}" if attempt else "")
        destination = _make_destination(detail, record)._replace(to=os.fspath(to), force=force, selection=selection)
        if patterns:
            destination = destination._replace(patterns=[worker_path(it, "fetch") for it in patterns], start=".")

        with FetchedFiles(self, destination, is_single=is_single, task_id=task_id) as fetched:
            if patterns and detail.type == "command":
                from taskd.client.files.worker_files import WorkerFileFetcher  # noqa: PLC0415  # Submissions do not need it.

                WorkerFileFetcher(self.api, fetched, self._on_progress, detail, attempt).fetch_results(results)
            else:
                for result in results:
                    fetched.warnings.update(result.warnings)
                    fetched.fetch_result(result)
        return fetched

    def collect_retries(self, task_ids: Sequence[str], *, since_ns: int = 0) -> list[FetchedFiles]:
        """Fetch the files of finished retries, skipping array tasks that were not retried.

        Args:
            task_ids: The full IDs of the retries.
            since_ns: Files that the user changed after this time are preserved, like those changed after the retry.

        Returns:
            What `collect` returns, for each destination directory.

        Raises:
            OSError: A file cannot be written. The errors of `of_retries` and `collect` are raised too.
        """
        retried = self.of_retries(task_ids, since_ns=since_ns)
        with retried.aborting_on_error():
            return retried.finish()

    def of_retries(self, task_ids: Sequence[str], *, since_ns: int = 0) -> RetriedFiles:
        """Prepare to fetch the files of retries to the destinations of their original submissions.

        Args:
            task_ids: The full IDs of the retries.
            since_ns: Files that the user changed after this time are preserved, like those changed after the retry.

        Returns:
            The writer for their files.

        Raises:
            Forbidden: The directory has changed owner since the submission.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        details = [detail for detail in map(self._detail, task_ids) if detail.fetch]
        records_by_id = _load_records(details)
        # One writer per directory, so that name conflicts are detected.
        by_directory: dict[tuple[str, bool], dict[str, Destination]] = {}
        for detail in details:
            if record := records_by_id.get(detail.id):
                record.check_owners(record.to, f"To get the files here: taskd fetch {short_id(detail.id)}")
            destination = _make_destination(detail, record)._replace(protect_since_ns=since_ns)
            if record:
                destination = destination._replace(to=os.path.relpath(record.to))
            by_directory.setdefault((destination.to, destination.start is None), {})[detail.id] = destination
        sweeps = {detail.sweep or "" for detail in details}
        sweep = sweeps.pop() if len(sweeps) == 1 else ""
        writers: dict[str, FetchedFiles] = {}
        for retries in by_directory.values():
            is_single = len(retries) == 1 and not any(map(is_array, retries))
            merged = Destination.merge(list(retries.values()))
            writers |= dict.fromkeys(retries, FetchedFiles(self, merged, is_single=is_single, task_id=sweep))
        return RetriedFiles(writers, self._results)

    def _detail(self, task: str) -> TaskDetail:
        return decode_detail(self.api.request(endpoints.task(task)))

    def _results(self, task_id: str) -> Iterator[Result]:
        return map(decode_result, self.api.lines(endpoints.results(task_id)))

    def resumes(self, task_id: str) -> bool:
        """Return whether a task or array has the `resume` option.

        Args:
            task_id: Its ID.

        Returns:
            The value of the option.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return self._detail(task_id).resume

    def forget(self, name: str) -> None:
        """Release an archive, so that it is deleted when no unfinished task needs it. Does nothing over HTTPS.

        Args:
            name: The name of the archive.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        if not self.api.is_remote:
            with self._files_transport() as transport:
                transport.request(HttpRequest("DELETE", f"/v1/files/{name}"))

    def get(self, name: str, size: int, file: BinaryIO) -> None:
        """Download an archive.

        Args:
            name: The name of the archive.
            size: Its size in bytes, for `on_bytes`.
            file: Where to write the archive. Its position is 0 afterwards.

        Raises:
            ProtocolError: The archive was corrupted in transit.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        for tries_left in reversed(range(DOWNLOAD_TRIES_MAX)):
            # Later tries wait until the node has the whole archive, because only then can it explain a failure.
            is_first = tries_left == DOWNLOAD_TRIES_MAX - 1
            try:
                self._download(name, size, file, should_follow=is_first and not self.api.is_remote)
                return
            except (ConnectionLost, ApiError) as error:
                if not tries_left or (isinstance(error, ApiError) and error.code != Unavailable.code):
                    raise
            file.seek(0)
            file.truncate()

    def _download(self, name: str, size: int, file: BinaryIO, *, should_follow: bool) -> None:
        """Download an archive once. With `should_follow`, the file server streams it while still fetching it."""
        query = f"?{WHILE_FETCHING_QUERY}" if should_follow else ""
        received = HashingWriter(file)
        request = HttpRequest("GET", f"/v1/files/{quote(name)}{query}", timeout_s=None)
        with (
            self._files_transport() as transport,
            transport.open(request) as stream,
            TransferProgress(size, self._on_progress) as progress,
        ):
            while block := stream.read():
                received.write(block)
                progress.update(name, received.bytes)
        if received.name != name:
            raise ProtocolError("the task's files were corrupted in transit: try again")
        file.seek(0)


def _load_records(details: Iterable[TaskDetail]) -> dict[str, SubmissionRecord]:
    """Load these tasks' submission records by ID. An array task's record is under its array's ID."""
    originals = {}
    for detail in details:
        submitted_id = detail.array or detail.id
        originals[submitted_id] = detail.sweep or detail.retry_of
    return records.load(originals)


def _make_destination(detail: TaskDetail, record: SubmissionRecord | None) -> Destination:
    """Return where to write a task's result files, and which patterns they must match.

    `record` is what this machine saved at submission. Without it, the daemon's patterns are used, and `start=None`
    marks them as untrusted.
    """
    if record is None or not record.fetch:
        return Destination(detail.fetch, start=None, submitted_ns=round(detail.submitted * 1e9))
    return Destination(record.fetch, to=".", start=record.directory, submitted_ns=record.submitted_ns)


def _replace_archive_name(document: Any, old_name: str, new_name: str) -> Any:
    """Return a request's JSON document with an archive's name replaced, after its files were rehashed."""
    if isinstance(document, dict):
        return {
            _replace_archive_name(key, old_name, new_name): _replace_archive_name(value, old_name, new_name)
            for key, value in document.items()
        }
    if isinstance(document, list):
        return [_replace_archive_name(item, old_name, new_name) for item in document]
    return new_name if document == old_name else document


class _UploadAccepted(Exception):
    """The daemon asked for the body of an upload."""
