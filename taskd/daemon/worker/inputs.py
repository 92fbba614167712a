"""Fetches what an attempt needs before it starts: its files, its secrets, and its dependencies' results.

The results (TASKD_INPUTS) are streamed to disk, so that no process holds them in memory. Attempts with the same owner
and dependencies share a file, so a worker fetches it once for a whole array. Only the worker can access the directory
of these files. Shims and handler processes receive them as descriptors, because `ps` shows paths to all users.

A shim copies the file into the attempt's directory, where it is available in containers and after a worker restart.
"""

import asyncio
import contextlib
import os
import weakref
from collections.abc import Callable
from pathlib import Path
from secrets import token_hex
from typing import BinaryIO

from msgspec.structs import replace

from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.api.streams import close_stream
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import (
    INPUTS_MISSING,
    NO_INPUTS,
    NOTIFY,
    SECRET_REFUSED,
    Condition,
    Outcome,
    Report,
    error_info,
)
from taskd.daemon.archive_access import ArchiveAccess
from taskd.daemon.relay.calls import RequestHandler
from taskd.daemon.relay.outputs import error_from_response
from taskd.daemon.worker.after_files import open_after_files
from taskd.daemon.worker.checkpoint import ResumePlanner
from taskd.daemon.worker.task_archives import TaskArchives
from taskd.daemon.worker.unpacked_data import UnpackedData
from taskd.errors import DiskFull, NotFound, TaskdError, TooLarge, Unavailable
from taskd.protocol.messages import AttemptKey, AttemptProgress, AttemptStarted, id_text
from taskd.util.formats.sizes import format_size
from taskd.util.ipc.frames import close_all
from taskd.worker.runner.base import OnProgress, OutcomeBuffer, attempt_ended, spawn_failed
from taskd.worker.runner.secrets import SecretRefused, Secrets
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.state.idle_time import NO_PROCESS
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

BYTES_MAX = 1 << 30  # Size limit of one inputs file.
REPORT_INTERVAL_S = 1.0  # An attempt whose files arrive sooner reports no phase.


class InputFetcher:
    """Holds attempts until their inputs are fetched. See `TaskRunner` in worker/runner/base.py."""

    def __init__(
        self,
        directory: Path,
        on_progress: OnProgress,
        files: ArchiveAccess,
        secrets: Secrets,
        start_now: Callable[[LaunchRequest, list[int]], None],
        unpacked_data: UnpackedData,
        supervisor: SupervisorClient,
    ) -> None:
        """Set up the fetching of what an attempt needs before it starts: files, secrets and dependency results.

        `start_now` starts an attempt whose inputs are complete. It receives the archives' descriptors, followed by that
        of the results file if the spec has TASKD_INPUTS.
        """
        self._start_now = start_now
        self._secrets = secrets
        self._supervisor = supervisor
        self._api: asyncio.Future[RequestHandler] = asyncio.get_running_loop().create_future()
        # A file is removed when the last reference to its download is dropped. `downloads_in_use` holds the attempts'
        # references, and `_latest_download` keeps the last file for an array's next task.
        self.downloads_in_use: dict[AttemptKey, asyncio.Task[str]] = {}
        self._latest_download: asyncio.Task[str] | None = None
        self._downloads = weakref.WeakValueDictionary[tuple[str, tuple[Condition, ...], bool], asyncio.Task[str]]()
        self._waiting: dict[AttemptKey, asyncio.Task[None]] = {}
        self._directory = directory
        self._archives = files
        self.task_archives = TaskArchives(files, unpacked_data)
        self._on_progress = on_progress
        self._outcome_buffer = OutcomeBuffer(on_progress)

    async def open(self) -> None:
        """Create the directory and remove a previous daemon's files, which its commands have copied. Raises OSError."""
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        for name in os.listdir(self._directory):
            _unlink(f"{self._directory}/{name}")

    def connect(self, api: RequestHandler) -> None:
        """Set the API from which dependency results are fetched. Attempts that need results wait for this call."""
        self._api.set_result(api)

    def start(self, requests: list[LaunchRequest]) -> None:
        """Fetch each attempt's files, secrets and dependency results in the background, then start the attempt."""
        for request in requests:
            # Attempts with the same arguments for `_fetch` share one download of the results.
            download_key = request.spec.owner, request.spec.after, request.spec.type == NOTIFY
            download = self._downloads.get(download_key)
            if request.spec.after and _must_fetch(download):
                path = f"{self._directory}/{token_hex(16)}"
                download = self._downloads[download_key] = asyncio.create_task(
                    self._fetch_results(path, *download_key), name=path
                )
                weakref.finalize(download, _unlink, path)
            if download is not None:
                self._latest_download = self.downloads_in_use[request.key] = download
            self._waiting[request.key] = asyncio.create_task(self._start_when_ready(request, download))

    def terminate(self, key: AttemptKey) -> None:
        """Requeue an attempt that is waiting for its files. Other attempts are ignored."""
        if (waiting := self._waiting.pop(key, None)) is not None:
            waiting.cancel()
            self._outcome_buffer.add(attempt_ended(key, Outcome.PREEMPTED, Report()))

    kill = terminate

    def requeue_waiting(self) -> None:
        for key in tuple(self._waiting):
            self.terminate(key)

    async def close(self) -> None:
        """Requeue the attempts that have not started, and cancel all downloads."""
        self.requeue_waiting()
        self._outcome_buffer.close()
        for download in (downloads := tuple(self._downloads.values())):
            download.cancel()
        await asyncio.gather(*downloads, return_exceptions=True)

    async def _start_when_ready(self, request: LaunchRequest, download: asyncio.Task[str] | None) -> None:
        """Fetch the attempt's inputs, archives, snapshot and secrets, then start it or report why it cannot start.

        `download` is the shared download of its dependencies' results, if it has any.
        """
        key = request.key
        spec = request.spec
        progress = _FetchProgress(key, self._on_progress)
        descriptors: list[int] = []
        try:
            if download is not None:
                progress.subject = "the results of the earlier tasks"
                progress.results_path = download.get_name()  # A download is named after its file.
                spec = replace(spec, after=(), env={**spec.env, INPUTS_VARIABLE: await asyncio.shield(download)})
            if spec.files is not None:
                progress.subject = "its files"
                descriptors += await self.task_archives.open(spec.files.required_archives, key, spec, progress.add)
                after_shared_archives = descriptors[len(spec.files.send) :]
                for descriptor, (_, offset) in zip(after_shared_archives, spec.files.per_task, strict=False):
                    # This task's own archive starts at `offset`. If the file is too short, the shim rejects it.
                    os.lseek(descriptor, min(offset, os.fstat(descriptor).st_size), os.SEEK_SET)
                if spec.files.after_files:
                    progress.subject = "the files of the earlier tasks"
                    descriptors.append(await open_after_files(spec.env[INPUTS_VARIABLE], self._archives, progress.add))
                if spec.files.resume:
                    progress.subject = "the files of its earlier attempts"
                    planner = ResumePlanner(self._archives, self._supervisor, progress.add)
                    plan, snapshot_descriptors = await planner.plan(key.task_id, spec, await asyncio.shield(self._api))
                    descriptors += snapshot_descriptors
                    self.task_archives.on_snapshot_opened(key, plan.packs)
                    spec = replace(spec, files=replace(spec.files, plan=plan))
            if download is not None:
                descriptors.append(os.open(spec.env[INPUTS_VARIABLE], os.O_RDONLY | os.O_CLOEXEC))
            progress.subject = "its secrets"
            spec = await self._secrets.resolve(spec)
        except SecretRefused as error:
            self._outcome_buffer.add(spawn_failed(key, error_info(SECRET_REFUSED, str(error))))
        except OSError as error:
            self._outcome_buffer.add_file_error(key, error)
        except TaskdError as error:
            error_type = _error_type(error)
            self._outcome_buffer.add(
                spawn_failed(key, error_info(error_type, f"{progress.subject} are not available: {error.message}"))
            )
        else:
            progress.report_done()
            self._start_now(LaunchRequest(key, spec), descriptors)
        finally:
            progress.close()
            close_all(descriptors)
        del self._waiting[key]

    async def _fetch_results(self, path: str, owner: str, after: tuple[Condition, ...], with_arrays: bool) -> str:
        """Write the dependencies' results to `path` and return it. Raises TaskdError, OSError.

        With `with_arrays`, each array's own result precedes those of its tasks.
        """
        api = await self._api
        caller = Caller(owner, is_admin=False, may_change=False)
        try:
            with open(path, "xb") as file:  # noqa: ASYNC230 # creating a file is fast
                for condition in after:
                    target = f"/v1/tasks/{id_text(condition.id)}/results"
                    query = {"with_array": "true"} if with_arrays else {}
                    query["without_metrics"] = "true"  # Metrics are not needed here.
                    query["with_hidden"] = "true"  # A task may depend on another user's task.
                    # A retry created after the condition was met must not leave a gap.
                    query["prefer"] = "finished" if condition.allows_failure else "succeeded"
                    await _write_body(await api(ApiRequest("GET", target, query, caller)), file)
            os.chmod(path, 0o444)  # A handler reopens its descriptor through /proc.
        except BaseException:
            _unlink(path)
            raise
        return path


def _must_fetch(previous_download: asyncio.Task[str] | None) -> bool:
    """Whether a file was never fetched, or its last fetch failed."""
    if previous_download is None:
        return True
    return previous_download.done() and previous_download.exception() is not None


class _FetchProgress:
    """Reports an attempt's download progress once a second, until closed."""

    def __init__(self, key: AttemptKey, on_progress: OnProgress) -> None:
        self.subject = "its files"
        self.results_path = ""  # a file of results that may still grow
        self._key = key
        self._on_progress = on_progress
        self._size_bytes = 0
        self._has_reported = False
        self._timer = asyncio.get_running_loop().call_later(REPORT_INTERVAL_S, self._report)

    def add(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes

    def report_done(self) -> None:
        """Clear the attempt's "getting files" phase, if it was reported."""
        if self._has_reported:
            self._on_progress([AttemptStarted(self._key, started_utc=0.0, progress=NO_PROCESS)], [])

    def close(self) -> None:
        self._timer.cancel()

    def _report(self) -> None:
        """Report the bytes downloaded so far as the attempt's progress, and schedule the next report."""
        self._timer = asyncio.get_running_loop().call_later(REPORT_INTERVAL_S, self._report)
        self._has_reported = True
        size_bytes = self._size_bytes
        with contextlib.suppress(OSError):
            size_bytes += os.path.getsize(self.results_path)
        text = f"gets {self.subject}: {format_size(size_bytes)}" if size_bytes else f"gets {self.subject}"
        self._on_progress(
            [AttemptStarted(self._key, 0.0, AttemptProgress(None, text, "getting_files", size_bytes))], []
        )


def _error_type(error: TaskdError) -> str:
    """Return the error type for a failed input fetch. Transient causes count as machine errors."""
    if isinstance(error, (Unavailable, DiskFull)):
        return MACHINE_ERROR
    return INPUTS_MISSING if isinstance(error, NotFound) else NO_INPUTS


def _unlink(path: str) -> None:
    with contextlib.suppress(OSError):  # The next daemon tries again.
        os.unlink(path)


async def _write_body(response: ApiResponse, file: BinaryIO) -> None:
    """Append a response's body to `file`. Raises TooLarge if the file exceeds BYTES_MAX.

    A transient error response is raised as is, and any other as NotFound.
    """
    if response.status != 200:
        error = error_from_response(response)
        # Other statuses are permanent: a retry would fail too.
        raise error if response.status in (429, 503) else NotFound(error.message)
    chunk: bytes | None = response.body
    try:
        while chunk is not None:
            await asyncio.to_thread(file.write, chunk)
            if file.tell() > BYTES_MAX:
                raise TooLarge(f"the results exceed the limit of {BYTES_MAX} bytes")
            chunk = await anext(response.stream, None) if response.stream is not None else None
    finally:
        if response.stream is not None:
            await close_stream(response.stream)
