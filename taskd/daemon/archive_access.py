"""Opens this node's archives, downloading missing ones through the file server."""

import asyncio
import contextlib
import math
import os
from collections.abc import Awaitable, Callable, Coroutine
from http import HTTPStatus

import msgspec

from taskd.api.bodies import read_error
from taskd.api.service import ApiResponse
from taskd.daemon.file_server_monitor import FileServerMonitor
from taskd.daemon.file_transfers import open_session, request_file_server
from taskd.daemon.logs import log
from taskd.daemon.relay.outputs import error_from_response
from taskd.daemon.shell import monotonic
from taskd.errors import DiskFull, FilesCorrupt, Unavailable
from taskd.files.verify import VerifyingReader
from taskd.fileserver.blob_store import ArchiveStore
from taskd.schema.cluster import FileStore

RETRY_S = 1.0
DOWNLOAD_RETRY_S = 20.0  # How long a failing download is retried. Long enough for a leader failover.
PROGRESS_INTERVAL_S = 1.0
DOWNLOAD_TRIES_MAX = 3

OnProgress = Callable[[int], None]


class ArchiveAccess:
    """Access to a scheduler's file store, or to the cache of a worker-only node."""

    def __init__(self, process: FileServerMonitor) -> None:
        self.wait_for_space: Callable[[int], Awaitable[None]] | None = None  # on a worker: see Evictor
        self._process = process

    @property
    def store(self) -> ArchiveStore:
        """This node's archive store, with the current settings."""
        return ArchiveStore(self._process.directory, self._process.config)

    @property
    def is_cache(self) -> bool:
        """Whether the local archives are only a cache of those on the schedulers."""
        return "scheduler" not in self._process.node.roles

    def stored_bytes(self, name: str) -> int:
        """Return the size of a local archive, or 0 if it is not stored here."""
        try:
            return self.store.path(name).stat().st_size
        except OSError:
            return 0

    async def open(self, name: str, on_progress: OnProgress, *, should_verify: bool = False) -> int:
        """Open an archive, downloading it if necessary. The returned descriptor stays valid after a cache eviction.

        `on_progress` is called with the size of each chunk received or verified. With `should_verify`, a corrupt local
        archive is removed and downloaded again. Raises OSError and TaskdError.
        """
        store = self.store
        # In a small cache, another download can evict the archive before we open it.
        for _ in range(DOWNLOAD_TRIES_MAX):
            if not store.renew(name):
                await _download_with_progress(self._download(name), store, name, on_progress)
                should_verify = False  # The file server verified the download.
            with contextlib.suppress(FileNotFoundError), store.path(name).open("rb") as file:
                if not should_verify or await _verify_or_remove(store, name, file.fileno(), on_progress):
                    return os.dup(file.fileno())
        raise DiskFull("the worker's cache is too small for its tasks' files: increase [node] files_max")

    async def _download(self, name: str) -> None:
        """Download an archive through the file server, retrying for DOWNLOAD_RETRY_S while its source is unavailable.

        DiskFull is not retried. A worker frees space before raising it, so that the next download fits.
        """
        deadline = math.inf
        while (response := await self.try_download(name)).status >= 400:
            error = error_from_response(response)
            if response.status == DiskFull.status and self.wait_for_space is not None:
                await self.wait_for_space(read_error(response.body).error.details.get("free_bytes_needed", 0))
            # The retry period starts at the first failure.
            deadline = min(deadline, monotonic() + DOWNLOAD_RETRY_S)
            if not isinstance(error, Unavailable) or response.status == DiskFull.status or monotonic() > deadline:
                raise error
            await asyncio.sleep(RETRY_S)

    async def try_download(self, name: str) -> ApiResponse:
        """Request the first byte of an archive, which makes the file server download it if it is missing."""
        return await self.request("GET", name, Range="bytes=0-0")

    async def request(self, method: str, name: str, **headers: str) -> ApiResponse:
        """Send a request to the file server. Only for requests with a small response."""
        async with open_session(self._process.socket) as session:
            return await request_file_server(session, method, name, **headers)

    async def usage(self) -> FileStore:
        """Query the file server for the file store's disk usage per owner. Raises Unavailable."""
        response = await self.request("GET", "")
        if response.status != HTTPStatus.OK:
            raise error_from_response(response)
        return msgspec.json.decode(response.body, type=FileStore)


async def _download_with_progress(
    download: Coroutine[None, None, None], store: ArchiveStore, name: str, on_progress: OnProgress
) -> None:
    """Run a download, calling `on_progress` every PROGRESS_INTERVAL_S with the number of new bytes.

    If the download restarts, bytes are not counted twice.
    """
    counted_bytes = 0
    download_task = asyncio.create_task(download)
    try:
        while not download_task.done():
            await asyncio.wait([download_task], timeout=PROGRESS_INTERVAL_S)
            new_bytes = max(0, store.received_bytes(name) - counted_bytes)
            counted_bytes += new_bytes
            on_progress(new_bytes)
    finally:
        download_task.cancel()
    await download_task


async def _verify_or_remove(store: ArchiveStore, name: str, descriptor: int, on_progress: OnProgress) -> bool:
    """Return whether an open archive matches its digest. Remove it from the store if it is corrupt. Raises OSError."""
    with VerifyingReader(descriptor, name) as reader:
        try:
            while chunk := await asyncio.to_thread(reader.read_unhashed):
                on_progress(len(chunk))
            reader.verify()
        except FilesCorrupt as error:
            log("warning", "downloading corrupt task files again", reason=error.message)
            store.drop_corrupt(name, descriptor)
            return False
    return True
