"""Replicates every protected archive to all schedulers.

The leader sends a new archive to all standbys before it responds. In addition, each scheduler periodically compares its
archive list with the others' and fetches what it is missing, which recovers from failed replication and replaced disks.
For evictable archives, see evictable_replication.py.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from http import HTTPStatus
from math import inf
from typing import Any

import aiohttp
from msgspec import Struct

from taskd.errors import (
    Conflict,
    DiskFull,
    FilesDeleted,
    NoLeader,
    NotFound,
    TaskdError,
    TooLarge,
    TooSlow,
    Unavailable,
    error_message_from_response,
)
from taskd.files.archive import SIZE_CHECK_NAME
from taskd.fileserver.blob_store import NAME, RELEASED_UTC, ArchiveStore, Upload, Uploader, parse_uploader
from taskd.fileserver.download import FOLLOWS_UPLOAD_HEADER, RECEIVER_VERIFIES_HEADER, ActiveUpload
from taskd.fileserver.eviction import StoreEvictor
from taskd.fileserver.schedulers import CONNECT_TIMEOUT_S, Cluster, FilesPort, OtherSchedulers
from taskd.util.system.file_status import path_exists

STALL_TIMEOUT_S = 60.0  # A transfer that makes no progress for this long is abandoned.
# Slower replication to a standby is abandoned. The standby fetches the archive later.
REPLICATION_BYTES_PER_S_MIN = 1 << 20
# A standby that takes longer to confirm a release learns of it in the next sync.
RELEASE_TIMEOUT_S = 5.0
SPACE_CHECK_TIMEOUT_S = 5.0  # The standby's file server may have to start first.
PREFETCHES_MAX = 8  # Each holds a connection to the leader for the duration of an upload.
SYNC_INTERVAL_S = 60.0
SYNC_RETRY_S = 2.0  # Delay between syncs while replicas are missing.
USED_HEADER = "X-Taskd-Used"  # Sent to another scheduler: the archive's last-use time on this node.
CLEANED_HEADER = "X-Taskd-Cleaned"  # Sent by the daemon and to standbys: `taskd clean` deleted the archive.
# Sent to another scheduler: who is charged for the archive, so that user quotas survive a failover.
UPLOADER_HEADER = "X-Taskd-Sender"
SIZE_HEADER = "X-Taskd-Size"  # Sent to a standby: the number of bytes to check space for.

_SPACE_ERRORS_BY_STATUS = {kind.status: kind for kind in (TooLarge, DiskFull)}
# A client waits for replication, with a total timeout of 30 s. An unresponsive standby fetches the archive later.
_HEAD_TIMEOUT = aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S, sock_read=CONNECT_TIMEOUT_S)


class Comparison(Struct, frozen=True, tag=True):
    """The file server's sync report to its daemon. `problems` is empty if every scheduler has every archive."""

    cluster: Cluster
    problems: dict[int | None, str]  # by the other scheduler's node ID; None for a local error


class ArchiveReplicator:
    """Receives, fetches and replicates this node's archives."""

    def __init__(self, store: ArchiveStore, others: OtherSchedulers, evictor: StoreEvictor) -> None:
        self.compare_now = asyncio.Event()
        self._store = store
        self._other_schedulers = others
        self._evictor = evictor
        self._downloads: dict[str, asyncio.Task[None]] = {}
        self._prefetches: dict[str, asyncio.Task[None]] = {}
        # Maps to `ActiveUpload.settled`. An archive gets its final name before the rename is durable.
        self._active_uploads: dict[Upload, asyncio.Future[None]] = {}
        self._replication_tasks: dict[str, asyncio.Task[int]] = {}

    async def receive_upload(self, upload: Upload, content: aiohttp.StreamReader) -> None:
        """Write `content` to an upload and commit it. Raises TaskdError, OSError, aiohttp.ClientError."""
        self._active_uploads[upload] = asyncio.get_running_loop().create_future()
        try:
            while True:
                async with asyncio.timeout(STALL_TIMEOUT_S):
                    chunk = await content.readany()
                if not chunk:
                    break
                await self._evictor.reclaim_space(len(chunk))
                await self._evictor.reclaim_from_worker(len(chunk), upload.missing_bytes)
                await asyncio.to_thread(upload.write, chunk)
            await asyncio.to_thread(upload.commit)
        except TimeoutError:
            raise TooSlow from None
        finally:
            # Shielded, or a client that disconnects now would not be charged.
            await asyncio.shield(self._close_upload(upload))

    async def _close_upload(self, upload: Upload) -> None:
        """Close an upload's file, delete it if incomplete, and update the store's accounting."""
        try:
            await asyncio.to_thread(upload.close)
        finally:
            for other, settled in self._active_uploads.items():
                if other.path == upload.path and not settled.done():
                    settled.set_result(None)
            del self._active_uploads[upload]
        self._store.finish_upload(upload)

    # -- Single archives -----------------------------------------------------------------------------------------------

    async def fetch(self, name: str, used_utc: float | None = None) -> None:
        """Download an archive from any scheduler, unless this node has it. Raises TaskdError."""
        await self.wait_for_prefetch(name)
        if not path_exists(self._store.path(name)):
            await _single_flight(self._downloads, name, lambda: self._download(name, used_utc))

    def prefetch(self, name: str) -> None:
        """Start downloading an archive that the leader may still be receiving (cut-through).

        A failure is ignored, because `fetch` then downloads the archive normally.
        """
        is_in_transit = name in self._downloads or self.active_upload(name) is not None
        is_needed = not (is_in_transit or self._other_schedulers.is_local_leader or path_exists(self._store.path(name)))
        if is_needed and len(self._prefetches) < PREFETCHES_MAX:
            _start_once(self._prefetches, name, lambda: self._follow_upload(name))

    async def wait_for_prefetch(self, name: str) -> None:
        """Wait for any prefetch of this archive to finish, so that it is not transferred twice."""
        while name in self._prefetches:
            await asyncio.wait([self._prefetches[name]])

    def active_upload(self, name: str) -> ActiveUpload | None:
        """Return the latest in-progress upload of this archive, if any, so that it can be streamed as it arrives."""
        for upload, settled in reversed(self._active_uploads.items()):
            if upload.path.name == name:
                return ActiveUpload(upload, settled)
        return None

    async def replicate(self, name: str) -> int:
        """Try to replicate an archive to all connected schedulers, and return its replica count."""
        return await _single_flight(self._replication_tasks, name, lambda: self._send_to_all(name))

    async def check_space(self, size: int, uploader: Uploader) -> None:
        """Raise TooLarge or DiskFull if any connected scheduler would reject `size` bytes from this uploader.

        Unresponsive schedulers are ignored, so that they cannot block the cluster.
        """
        ports = self._other_schedulers.cluster.schedulers
        for rejection in await asyncio.gather(*(self._check_space_on(port, size, uploader) for port in ports)):
            if rejection is not None:
                raise rejection

    async def _check_space_on(self, port: FilesPort, size: int, uploader: Uploader) -> TaskdError | None:
        """Return a scheduler's error if it has no space for `size` bytes, or None if it does or is unresponsive."""
        headers = {SIZE_HEADER: str(size), UPLOADER_HEADER: uploader.text}
        timeout = aiohttp.ClientTimeout(SPACE_CHECK_TIMEOUT_S)
        with contextlib.suppress(Unavailable):
            async with self._other_schedulers.request(
                port, "POST", SIZE_CHECK_NAME, headers=headers, timeout=timeout
            ) as response:
                if error_class := _SPACE_ERRORS_BY_STATUS.get(response.status):
                    text = (
                        f"the scheduler {port.name} must store a replica, but "
                        f"{error_message_from_response(await response.json())}"
                    )
                    return error_class(text, details={"node": port.name})
        return None

    async def release(self, name: str, *, is_cleaned: bool = False) -> None:
        """Release an archive here and, best effort, on all connected schedulers.

        Otherwise this scheduler could delete it before the others have synced, and would fetch it again. `is_cleaned`
        means that the daemon deleted it for `taskd clean`, so the others delete it immediately.
        """
        self._store.release(name)
        headers = {USED_HEADER: str(RELEASED_UTC)} | ({CLEANED_HEADER: "1"} if is_cleaned else {})
        await asyncio.gather(
            *(self._release_at(port, name, headers) for port in self._other_schedulers.cluster.schedulers)
        )

    async def _release_at(self, port: FilesPort, name: str, headers: dict[str, str]) -> None:
        """Notify one scheduler, with a HEAD request, that an archive is no longer needed. Ignores failures."""
        with contextlib.suppress(Unavailable):
            async with self._other_schedulers.request(
                port, "HEAD", name, headers=headers, timeout=aiohttp.ClientTimeout(RELEASE_TIMEOUT_S)
            ):
                pass

    async def _download(self, name: str, used_utc: float | None) -> None:
        """Download an archive from the first scheduler that has it, trying the leader first.

        `used_utc` is the last-use time to record; None means now. If all fail, the most informative error is raised.
        """
        cluster = self._other_schedulers.cluster
        best_error: TaskdError = self._store.not_found_error(name)
        is_leader_listed = any(port.node_id == cluster.leader for port in cluster.schedulers)
        if not self._other_schedulers.is_local_leader and not is_leader_listed:
            best_error = NoLeader()
        for port in sorted(cluster.schedulers, key=lambda port: port.node_id != cluster.leader):
            try:
                with contextlib.suppress(Conflict):
                    return await self._download_from(port, name, used_utc, {RECEIVER_VERIFIES_HEADER: "1"})
                # The download was corrupt. Retry with sender-side verification, which removes a corrupt replica.
                return await self._download_from(port, name, used_utc, {})
            except NotFound as error:
                if isinstance(error, FilesDeleted) and type(best_error) is NotFound:
                    best_error = error
            except Unavailable as error:
                best_error = error
            except Conflict:
                best_error = port.error(f"the files {name} were corrupted in transit from {port.name}")
            except TooSlow:
                best_error = port.error(f"{port.name} stopped sending the files {name}")
        raise best_error

    async def _follow_upload(self, name: str) -> None:
        """Download an archive from the leader while the leader may still be receiving it."""
        headers = {FOLLOWS_UPLOAD_HEADER: "1", RECEIVER_VERIFIES_HEADER: "1"}
        await self._download_from(self._other_schedulers.leader(), name, None, headers)

    async def _download_from(self, port: FilesPort, name: str, used_utc: float | None, headers: dict[str, str]) -> None:
        """Download an archive from one scheduler into the local store.

        Raises NotFound if that scheduler has no valid replica, Conflict for corrupt data, and whatever `receive_upload`
        raises.
        """
        async with self._other_schedulers.request(
            port, "GET", name, headers=headers, timeout=_idle_timeout()
        ) as response:
            if response.status == HTTPStatus.NOT_FOUND:
                raise await _parse_deletion_error(response) or NotFound()
            if response.status != HTTPStatus.OK:
                raise port.error(f"{port.name} did not send the files {name}: {response.status}")
            remote_used_utc = float(response.headers.get(USED_HEADER, inf))
            if self._store.is_cleaned_replica(name, remote_used_utc):
                raise NotFound
            if self._store.is_expired(remote_used_utc):
                used_utc = remote_used_utc  # Reading an evictable result must not extend its retention.
            uploader = parse_uploader(response.headers.get(UPLOADER_HEADER, ""))
            size = response.content_length or 0
            await self._evictor.update_worker_evictable_bytes(size)
            try:
                upload = self._store.receive_replica(name, size, uploader, used_utc)
            except DiskFull:
                if name in self._prefetches or not self._prefetches:
                    raise
                await self._cancel_prefetches()
                upload = self._store.receive_replica(name, size, uploader, used_utc)
            await self.receive_upload(upload, response.content)

    async def _cancel_prefetches(self) -> None:
        """Cancel all prefetches to release their reserved space. One may be following a dead worker's upload."""
        prefetches = list(self._prefetches.values())
        for prefetch in prefetches:
            prefetch.cancel()
        await asyncio.wait(prefetches)

    async def _send_to_all(self, name: str) -> int:
        """Send an archive to all connected schedulers, and return how many have it, including this one."""
        has_replica = await asyncio.gather(
            *(self._send(port, name) for port in self._other_schedulers.cluster.schedulers)
        )
        if not all(has_replica):
            self.compare_now.set()
        return 1 + sum(has_replica)

    async def _send(self, port: FilesPort, name: str) -> bool:
        """Send an archive to a standby. Returns whether the standby has the archive now."""
        path = self._store.path(name)
        with contextlib.suppress(TaskdError, OSError):
            status = path.stat()
            headers = replica_headers(status.st_mtime, self._store.uploader(name))
            async with self._other_schedulers.request(
                port, "HEAD", name, headers=headers, timeout=_HEAD_TIMEOUT
            ) as response:
                if response.ok:
                    return True
            timeout = aiohttp.ClientTimeout(
                STALL_TIMEOUT_S + status.st_size / REPLICATION_BYTES_PER_S_MIN, sock_connect=CONNECT_TIMEOUT_S
            )
            with path.open("rb") as file:
                async with self._other_schedulers.request(
                    port, "PUT", name, headers=headers, data=file, expect100=True, timeout=timeout
                ) as response:
                    return response.ok
        return False

    # -- Full sync -----------------------------------------------------------------------------------------------------

    async def listing(self) -> bytes:
        """Return one line per archive, with its name and last-use time."""
        archives = await asyncio.to_thread(self._store.all)
        return "".join(f"{name} {used_utc}\n" for name, used_utc, _ in archives).encode()

    async def sync_once(self, report: Callable[[Comparison], object]) -> float:
        """Compare archives with all other schedulers, report the differences, and fetch what is missing here.

        Returns the delay until the next sync, which is 0 if anything was fetched because the report is then stale.
        """
        cluster = self._other_schedulers.cluster
        missing: dict[str, float] = {}
        problems: dict[int | None, str] = {}
        try:
            for port in cluster.schedulers:
                if difference := await self._compare(port, missing):
                    problems[port.node_id] = difference
        except OSError as error:
            problems[None] = f"the leader cannot use its files: {error}"
        report(Comparison(cluster, problems))
        delay_s = SYNC_RETRY_S if problems else SYNC_INTERVAL_S
        for name in sorted(missing, key=missing.__getitem__, reverse=True):
            # On failure, the next sync retries.
            with contextlib.suppress(TaskdError, OSError):
                await self.fetch(name, missing[name])
                delay_s = 0.0
        return delay_s

    async def _compare(self, port: FilesPort, missing: dict[str, float]) -> str:
        """Compare local archives with another scheduler's, and describe the difference ("" if there is none).

        Adds remote-only archives to `missing` with their last-use times. Also adopts the leader's last-use times, and
        renews evictable archives that have not expired on the other scheduler.
        """
        in_transit = self._in_transit()
        # List local archives first. Otherwise one that arrives in between would appear to be missing remotely.
        local = {name: used_utc for name, used_utc, _ in await asyncio.to_thread(self._store.all)}
        in_transit |= self._in_transit()
        try:
            remote = await self._fetch_listing(port)
        except Unavailable as error:
            return error.message

        if port.node_id == self._other_schedulers.cluster.leader:
            self._adopt_last_use_times(local, remote)
        needed = [
            it for it in self._unexpired(remote) - local.keys() if not self._store.is_cleaned_replica(it, remote[it])
        ]
        for name in filter(self._store.is_evictable, needed):
            self._store.renew(name, remote[name])

        only_remote = [name for name in needed if not path_exists(self._store.path(name))]
        only_local = self._unexpired(local) - remote.keys() - in_transit - self._replication_tasks.keys()
        missing.update((name, remote[name]) for name in only_remote)
        if only_local:
            archives = _archive_count_text(len(only_local))
            return f"{port.name} is missing {archives}"
        if only_remote:
            return f"the leader still has to fetch {_archive_count_text(len(only_remote))} from {port.name}"
        return ""

    def _adopt_last_use_times(self, local: dict[str, float], leader_times: dict[str, float]) -> None:
        """Adopt the leader's last-use time for each archive that both stores have."""
        for name in local.keys() & leader_times.keys():
            if local[name] != leader_times[name]:
                self._store.renew(name, leader_times[name])

    def _in_transit(self) -> set[str]:
        """Return the archives that this node is receiving or sending to the standbys."""
        # A replication task that just failed and requested a sync stays registered for one more loop iteration.
        sending = {name for name, task in self._replication_tasks.items() if not task.done()}
        return sending | {upload.path.name for upload in self._active_uploads}

    def _unexpired(self, used_by_name: dict[str, float]) -> set[str]:
        return {name for name, used_utc in used_by_name.items() if not self._store.is_expired(used_utc)}

    async def _fetch_listing(self, port: FilesPort) -> dict[str, float]:
        """Fetch another scheduler's archive names and last-use times. Raises Unavailable."""
        listing: dict[str, float] = {}
        count_max = self._store.count_max
        async with self._other_schedulers.request(
            port, "GET", "", timeout=aiohttp.ClientTimeout(STALL_TIMEOUT_S)
        ) as response:
            response.raise_for_status()
            try:
                async for line in response.content:
                    name, used_utc = line.decode().split()
                    if not NAME.fullmatch(name) or len(listing) > count_max:
                        raise ValueError(name)
                    listing[name] = float(used_utc)
            except ValueError:
                raise Unavailable(f"the list of files on {port.name} is malformed, or too long for files_max") from None
        return listing


def replica_headers(used_utc: float, uploader: Uploader) -> dict[str, str]:
    """Return the headers that pass an archive's last-use time and uploader to another scheduler."""
    return {USED_HEADER: str(used_utc), UPLOADER_HEADER: uploader.text}


async def _parse_deletion_error(response: aiohttp.ClientResponse) -> FilesDeleted | None:
    """Return the FilesDeleted error in a 404 response, if it contains one."""
    body = await response.json()
    return FilesDeleted(error_message_from_response(body)) if body["error"]["code"] == FilesDeleted.code else None


def _idle_timeout() -> aiohttp.ClientTimeout:
    return aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S, sock_read=STALL_TIMEOUT_S)


def _archive_count_text(count: int) -> str:
    return f"{count:,} archive{'s' if count > 1 else ''} of task files"


async def _single_flight[Result](
    running: dict[str, asyncio.Task[Result]], name: str, operation: Callable[[], Coroutine[Any, Any, Result]]
) -> Result:
    """Run `operation` once for all concurrent callers with the same name. It continues if they are cancelled."""
    return await asyncio.shield(_start_once(running, name, operation))


def _start_once[Result](
    running: dict[str, asyncio.Task[Result]], name: str, operation: Callable[[], Coroutine[Any, Any, Result]]
) -> asyncio.Task[Result]:
    """Return the task in `running` for this name, starting `operation` if there is none. It removes itself when
    done.
    """

    def on_done(task: asyncio.Task[Result]) -> None:
        del running[name]
        if not task.cancelled():
            task.exception()  # Retrieve it, or asyncio logs the error when all callers are gone.

    if name not in running:
        running[name] = asyncio.create_task(operation())
        running[name].add_done_callback(on_done)
    return running[name]
