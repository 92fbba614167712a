"""The file server: transfers archives between this machine, the leader and the standbys.

It is a separate process, started by the daemon (daemon/file_server_monitor.py), so that gigabytes never pass through
the event loop that sends heartbeats.

It serves `HEAD`, `GET`, `PUT` and `DELETE /v1/files/NAME` on files.sock and, on schedulers, on the file port over TLS.
Non-leaders forward requests to the leader. Schedulers list each other's archives with `GET /v1/files/`. The leader's
daemon gets per-owner usage from the same path, and an archive's replica count from `POST /v1/files/NAME`. `POST` is
also used by the leader to check for space on its standbys, and by a waiting client to start a prefetch.
evictable_replication.py defines two more requests.

It also relays the streams of `taskd exec`, `-t` and `--port`: see streams.py.
"""

import asyncio
import contextlib
import errno
import os
import signal
import socket
import ssl
from collections import Counter
from collections.abc import Coroutine
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web
from msgspec import Struct

from taskd.api.failed_requests import CONNECTIONS, FailedRequests
from taskd.api.restrictions import allowed_type_patterns
from taskd.api.server import unix_auth
from taskd.api.server.https import TlsListener, normalize_host
from taskd.api.server.request_reader import archive_size, body_chunks, send_continue
from taskd.api.server.unix_listener import UnixListener
from taskd.api.service import Caller
from taskd.config.settings import Config
from taskd.core.tasks.checkpoints import SnapshotId
from taskd.errors import (
    DiskFull,
    Forbidden,
    NoLeader,
    NotFound,
    Refused,
    TaskdError,
    TooLarge,
    Unavailable,
    UserDirectoryUnresponsive,
)
from taskd.files.archive import PREFETCH_QUERY, SIZE_CHECK_NAME, WHILE_FETCHING_QUERY
from taskd.files.keys import TaskPermissions, task_id_from_ticket, verify_task_key
from taskd.files.upload import SNAPSHOT_HEADER
from taskd.fileserver import replication
from taskd.fileserver.attempt_claims import AttemptClaim, CheckedClaim, ClaimChecker, ClaimVerdict
from taskd.fileserver.blob_store import NAME, ArchiveStore, Uploader, parse_uploader
from taskd.fileserver.download import FOLLOWS_UPLOAD_HEADER, send_growing_file, send_stored, send_while_fetching
from taskd.fileserver.evictable_replication import (
    EVICTABLE_SYNC_INTERVAL_S,
    LISTING_NAME,
    LOOKUP_NAME,
    ArchiveLookup,
    EvictableReplicator,
)
from taskd.fileserver.eviction import CHECK_INTERVAL_S, StoreEvictor
from taskd.fileserver.local_worker import LocalWorker, ReclaimSpaceRequest, ReclaimSpaceResponse
from taskd.fileserver.schedulers import TRANSFER_CHUNK_BYTES, Cluster, OtherSchedulers
from taskd.fileserver.scrubber import PackScrubber
from taskd.fileserver.streams import StreamRelay
from taskd.protocol.messages import NodeInfo
from taskd.transport.handshake_limits import rate_limit_key
from taskd.transport.http_connection import HttpConnection, error_document
from taskd.transport.keyring import KeyRing, parse_keys
from taskd.util.formats.problem import Problem
from taskd.util.ipc.stream_frames import STREAMS_PATH
from taskd.util.system import periodic
from taskd.util.system.descriptors import probe_descriptors
from taskd.util.system.file_status import path_exists
from taskd.util.system.user_directory import UserDirectory

IDLE_TIMEOUT_S = 75.0  # Timeout for receiving a request's headers.
# How long to keep draining a rejected body. Simple clients read the response only after sending everything.
LINGER_S = 600.0
CONNECTIONS_MAX = 250  # Per machine or local user. Another file server opens at most SCHEDULER_CONNECTIONS_MAX.
WORKER_CONNECTIONS_MAX = 4096  # Total for connections with a worker key, because one key works from many addresses.
STREAMS_MAX = 1024  # Total stream ends. Each can buffer about 1.6 MiB of unread data.
USER_STREAMS_MAX = 200  # Per local user. Less than the half that the leader allows a whole machine.
UPLOADS_MAX = 8  # Concurrent uploads to the leader per user, so that slow uploads cannot use up all connections.
# All such tasks share the quota of one worker-key machine.
WORKER_ORIGIN_MACHINE = "tasks that were submitted on workers"
REPLICATION_WAIT_S = 5.0  # How long a submission waits for its files to be replicated.
# How long a submission waits for files that only a standby may have, before the client resends them.
FETCH_TIMEOUT_S = 10.0
USER_CHARS_MAX = 256  # User names are stored, and a worker key can invent them, so limit their length.
MESSAGE_BYTES_MAX = 1 << 18
PING = b"ping"  # Sent by the daemon. The file server replies with a Pong.

# Headers sent by the daemon and by other file servers.
USER_HEADER = "X-Taskd-User"  # The user who is charged for the archive, percent-encoded.
_ADMIN_HEADER = "X-Taskd-Admin"  # The user in USER_HEADER is an administrator.
_WORKER_HEADER = "X-Taskd-Worker-Origin"  # A worker key may have invented the user in USER_HEADER.
_RESULT_HEADER = "X-Taskd-Result"  # The archive is a task's result. The value is the attempt's ticket.

_decode_daemon_message = msgspec.msgpack.Decoder(Cluster | CheckedClaim | ReclaimSpaceResponse).decode


class Setup(Struct, frozen=True):
    """The first message from the daemon."""

    node: NodeInfo
    keys: str  # the content of the key file
    directory: str
    config: Config
    secret: str  # signs the keys that tasks use on files.sock


class Pong(Struct, frozen=True, tag=True):
    """The response to a PING."""

    error: str  # Why this process cannot store or transfer files. Empty if it is healthy.
    problems: tuple[Problem, ...] = ()


class FilesConnection(HttpConnection):
    """An HTTP connection and the identity of its peer."""

    def __init__(self, file_server: FileServer, http: web.Server) -> None:
        super().__init__(
            http, keepalive_timeout=IDLE_TIMEOUT_S, lingering_time=LINGER_S, read_bufsize=TRANSFER_CHUNK_BYTES
        )
        self.source = ""  # a local user's UID, or another machine's address
        self.node_id = 0  # 0 for a local process
        self.is_scheduler = False
        self.has_worker_key = False  # the peer has only the worker key
        self.caller: Caller | None = None  # set for a local user who may use the API; see `admit`
        self._file_server = file_server
        self._connection_counter: Counter[str] | None = None
        self._tls: ssl.SSLObject | None = None
        self._unknown_peer: socket.socket | None = None  # a local peer whose user has not been looked up yet
        self._early_admission: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the peer, and abort the connection if it exceeds a limit."""
        super().connection_made(transport)
        assert isinstance(transport, asyncio.Transport)
        try:
            self._identify(transport.get_extra_info("socket"), transport.get_extra_info("ssl_object"))
        except Refused, OSError:
            transport.abort()
            return
        self.move_to_counter(self._file_server.connections)
        worker_connections = self._file_server.worker_connections
        exceeds_worker_limit = self.has_worker_key and len(worker_connections) >= WORKER_CONNECTIONS_MAX
        if self._file_server.connections[self.source] > CONNECTIONS_MAX:
            transport.abort()
        elif exceeds_worker_limit:
            self._file_server.failures.failed(CONNECTIONS, Unavailable("too many worker connections are open"))
            transport.abort()
        else:
            self._file_server.failures.succeeded(CONNECTIONS)
            if self.has_worker_key:
                worker_connections.add(self)

    def _identify(self, peer: socket.socket, tls: ssl.SSLObject | None) -> None:
        """Identify a local user by socket credentials, or a node by its TLS certificate."""
        if tls is None:
            self.source = unix_auth.describe_peer(peer).partition("uid")[2]
            self._unknown_peer = peer
            self._early_admission = asyncio.get_running_loop().create_task(self._admit_early())
        else:
            self._tls = tls
            self.source = rate_limit_key(normalize_host(peer.getpeername()[0]))
            self.node_id, roles, key_role = self._file_server.keyring.credentials_for_context(tls.context).identify(
                tls.getpeercert(True)
            )
            self.is_scheduler = "scheduler" in roles
            self.has_worker_key = key_role == "worker"
            # Disconnect a peer that stops reading.
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(replication.STALL_TIMEOUT_S * 1000))

    async def _admit_early(self) -> None:
        """Look up the local user as soon as the connection is made.

        Tasks can run under pooled accounts, and by the first request the account may belong to another owner.
        """
        with contextlib.suppress(UserDirectoryUnresponsive, OSError):  # The request retries and reports the error.
            await self.admit()

    async def admit(self) -> None:
        """Authenticate the local user on this connection, once, and set `caller` if they may use the file store.

        Users who are restricted to certain task types may not. Raises UserDirectoryUnresponsive, OSError.
        """
        if self._unknown_peer is not None:
            with contextlib.suppress(Forbidden):  # The peer may still present a task key.
                caller = await self._file_server.authenticator.admit(self._unknown_peer)
                is_daemon = int(self.source) == os.geteuid()
                if is_daemon or allowed_type_patterns(caller, self._file_server.restricted_users) is None:
                    self.caller = caller
            self._unknown_peer = None

    def has_valid_key(self) -> bool:
        """Whether the peer's cluster key is still accepted. Its grace period may have expired since it connected."""
        try:
            if self._tls is not None:
                self._file_server.keyring.credentials_for_context(self._tls.context)
        except Refused:
            return False
        return True

    def connection_lost(self, exc: BaseException | None) -> None:
        """Stop counting this connection against the file server's connection limits."""
        super().connection_lost(exc)
        if self._early_admission is not None:
            self._early_admission.cancel()
        self.move_to_counter(None)
        self._file_server.worker_connections.discard(self)

    def move_to_counter(self, counter: Counter[str] | None) -> None:
        """Count this connection against its source's limit in `counter` instead of the previous one, if any.

        None stops counting it.
        """
        if self._connection_counter is not None:
            self._connection_counter -= Counter((self.source,))
        if counter is not None:
            counter[self.source] += 1
        self._connection_counter = counter


class FileServer:
    """The file server's state and HTTP handlers."""

    def __init__(self, setup: Setup, control: socket.socket) -> None:
        self.keyring = KeyRing(parse_keys(setup.keys), setup.node)
        self._users = UserDirectory()
        api = setup.config.api
        self.authenticator = unix_auth.UnixAuthenticator(self._users, api.socket_group, api.socket_mode)
        self.restricted_users = api.restricted_users  # Their tasks cannot use files.
        self.failures = FailedRequests("the file server")
        self.connections: Counter[str] = Counter()  # by source
        self.worker_connections: set[FilesConnection] = set()  # the connections with a worker key
        self._stream_ends: Counter[str] = Counter()  # by source; not counted in `connections`
        self._secret = setup.secret
        self._uploads: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()  # by user
        self._is_cache = "scheduler" not in setup.node.roles
        self._directory = Path(setup.directory)
        self._store = ArchiveStore(self._directory, setup.config, is_cache=self._is_cache)
        self._other_schedulers = OtherSchedulers(setup.node.node_id, self.keyring)
        self._worker = LocalWorker(self._send_to_daemon)
        has_both_roles = "worker" in setup.node.roles and not self._is_cache
        self._evictor = StoreEvictor(self._store, self._worker if has_both_roles else None)
        self._replicas = replication.ArchiveReplicator(self._store, self._other_schedulers, self._evictor)
        self._evictable_replicas = EvictableReplicator(
            self._store, self._other_schedulers, self._replicas, self._evictor
        )
        self._scrubber = PackScrubber(self._store)
        self._streams = StreamRelay(self._other_schedulers)
        self._control = control
        self._claims = ClaimChecker(self._send_to_daemon)

    async def serve(self, local: socket.socket, remote: socket.socket | None) -> None:
        """Serve archive requests and the daemon's messages until the daemon closes the control socket.

        `local` is files.sock. `remote` is the file port, which only schedulers have; they also run replication and
        eviction.
        """
        loop = asyncio.get_running_loop()
        self._store.open()
        http = web.Server(self._handle, handler_cancellation=True)
        servers: list[object] = [  # Holds references so that the servers and tasks stay alive.
            UnixListener(local, lambda: FilesConnection(self, http), self.failures),
        ]
        if remote is not None and (tls := self.keyring.current.server) is not None:
            servers.append(TlsListener(remote, tls, lambda: FilesConnection(self, http)))
            servers += map(loop.create_task, self._store_jobs())
        while message := await _next_message(self._control):
            if message == PING:
                problems = (*self._users.problems(), *self.failures.problems())
                self._send_to_daemon(
                    Pong(_check_store_health(self._directory), tuple(problem.truncated() for problem in problems))
                )
            elif isinstance(decoded := _decode_daemon_message(message), CheckedClaim):
                self._claims.on_response(decoded)
            elif isinstance(decoded, ReclaimSpaceResponse):
                self._worker.on_response(decoded)
            else:
                await self._other_schedulers.update_cluster(decoded)
                self._evictable_replicas.compare_now.set()
                self._replicas.compare_now.set()

    def _store_jobs(self) -> list[Coroutine[None, None, None]]:
        """Return the background jobs that maintain a scheduler's store."""
        replicas = self._replicas
        evictable = self._evictable_replicas
        return [
            periodic.every(
                replication.SYNC_INTERVAL_S,
                replicas.sync_once,
                self._send_to_daemon,
                first_s=0.0,
                wake=replicas.compare_now,
            ),
            periodic.every(EVICTABLE_SYNC_INTERVAL_S, evictable.run_once, first_s=0.0, wake=evictable.compare_now),
            periodic.every(CHECK_INTERVAL_S, self._evictor.run_once, first_s=0.0),
            self._scrubber.scrub_forever(),
        ]

    def _send_to_daemon(self, message: Pong | replication.Comparison | AttemptClaim | ReclaimSpaceRequest) -> None:
        with contextlib.suppress(OSError):
            self._control.send(msgspec.msgpack.encode(message))

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request, convert errors to JSON responses, and record the outcome for problem reports."""
        kind = _request_kind(request)
        try:
            response = await self._dispatch(request)
        except TaskdError as error:
            failure = error
        except ConnectionError:
            raise
        except OSError as error:
            failure = storage_error(error, self._store.node_name)
        except Exception:
            self.failures.failed(kind, TaskdError())
            raise
        else:
            if response.status < HTTPStatus.BAD_REQUEST:  # Error responses here are merely forwarded from the leader.
                self.failures.succeeded(kind)
            return response
        self.failures.failed(kind, failure)
        return web.json_response(error_document(failure), status=failure.status)

    async def _dispatch(self, request: web.BaseRequest) -> web.StreamResponse:
        """Authorize a request and route it to its handler. Raises TaskdError."""
        client = request.protocol
        assert isinstance(client, FilesConnection)
        if not client.has_valid_key():
            raise Forbidden("this cluster key is no longer accepted")
        name = request.path.removeprefix("/v1/files/")
        task_permissions = None
        if not client.node_id:
            task_permissions = verify_task_key(
                self._secret, request.headers.get("Authorization", "").removeprefix("Bearer ")
            )
            try:
                await client.admit()
            except UserDirectoryUnresponsive:
                if task_permissions is None:  # A task key is sufficient to store results.
                    raise
        if not (client.node_id or client.caller):
            if task_permissions is None:
                raise Forbidden("this user may not use this socket")
            if request.method != "PUT" and not (_is_pack_request(request) or request.path.startswith(STREAMS_PATH)):
                raise Forbidden("a task may only store its results")

        if request.path.startswith(STREAMS_PATH):
            return await self._serve_stream(request, client)
        # The daemon is an administrator unless it is acting on behalf of a user.
        is_local_admin = client.caller is not None and client.caller.is_admin and USER_HEADER not in request.headers
        if not NAME.fullmatch(name):
            if not (client.is_scheduler or is_local_admin):
                raise NotFound
            return await self._handle_store_request(request, client, name)

        used_header = request.headers.get(replication.USED_HEADER) if client.is_scheduler else None
        used_utc = None if used_header is None else float(used_header)
        match request.method:
            case "GET" if client.node_id and FOLLOWS_UPLOAD_HEADER in request.headers:
                return await self._get_while_uploading(request, client, name)
            case "GET" | "HEAD":
                return await self._get(request, client, name, used_utc)
            case "PUT" if used_utc is not None:  # Only replication sends a last-use time.
                return await self._put_replica(request, name, used_utc)
            case "PUT":
                return await self._put(request, client, name, task_permissions)
            case "POST" if client.caller is not None and PREFETCH_QUERY in request.query:
                self._replicas.prefetch(name)
                return web.Response(status=HTTPStatus.ACCEPTED)
            case "POST" | "DELETE" if _is_pack_request(request):
                return await self._renew_or_release_pack(
                    request, name, _resolve_uploader(request, client, task_permissions), client
                )
            case "DELETE":
                return await self._delete(request, client, name)
            case "POST" if client.is_scheduler:
                uploader = parse_uploader(request.headers.get(replication.UPLOADER_HEADER, ""))
                await self._check_space(int(request.headers.get(replication.SIZE_HEADER, 0)), uploader)
                return web.Response()
            case "POST" if is_local_admin:
                return await self._replicate_and_count(name)
        raise NotFound

    async def _handle_store_request(self, request: web.BaseRequest, client: FilesConnection, name: str) -> web.Response:
        """Handle a store-wide request from a scheduler or the local daemon: a lookup, a listing or a usage report."""
        if (request.method, name) == ("POST", LOOKUP_NAME):
            lookup = msgspec.msgpack.decode(await request.read(), type=ArchiveLookup)
            absent = await self._evictable_replicas.look_up(lookup, should_query_others=not client.is_scheduler)
            return web.Response(body=msgspec.msgpack.encode(absent))
        if (request.method, name) == ("GET", LISTING_NAME):
            return web.Response(body=msgspec.msgpack.encode(await asyncio.to_thread(self._evictable_replicas.listing)))
        if (request.method, name) != ("GET", ""):
            raise NotFound
        if not client.is_scheduler:
            await self._evictor.refresh()
            return web.Response(body=msgspec.json.encode(self._store.usage()), content_type="application/json")
        # The leader polls our listing while we are missing an archive, so compare now.
        if client.node_id == self._other_schedulers.cluster.leader:
            self._replicas.compare_now.set()
        return web.Response(body=await self._replicas.listing())

    async def _check_space(self, size: int, uploader: Uploader, *, is_result: bool = False) -> None:
        """Raise TooLarge or DiskFull unless the store would accept `size` bytes from this uploader."""
        await self._evictor.update_worker_evictable_bytes(size)
        try:
            self._store.check_space(size, uploader, is_result=is_result)
        except DiskFull:
            await self._evictor.refresh()  # Archives that just became evictable must not cause a rejection.
            self._store.check_space(size, uploader, is_result=is_result)

    async def _serve_stream(self, request: web.BaseRequest, client: FilesConnection) -> web.Response:
        """Relay one end of an interactive stream (`taskd exec`, `-t` or `--port`) until it closes.

        Streams can last for hours, so they are counted separately from file transfers. Raises Unavailable if the source
        has too many open.
        """
        is_local = not client.node_id
        if client.caller is not None:
            client.move_to_counter(None)
            # An owner's login and tasks have different UIDs but share a quota.
            client.source = f"user {client.caller.user}"
        source_count = self._stream_ends[client.source]
        free_count = STREAMS_MAX - self._stream_ends.total()
        # A source gets half of what the others leave, so one machine cannot take everything.
        if source_count >= free_count or (is_local and source_count >= USER_STREAMS_MAX):
            client.move_to_counter(self.connections)
            details = {"owner": client.source} if free_count else {}
            raise Unavailable("too many terminals and forwarded connections are open", details=details)
        if request.transport is not None:
            client.move_to_counter(self._stream_ends)
            path = request.path.removeprefix(STREAMS_PATH)
            await self._streams.serve(path, request.transport, is_local=is_local, is_allowed=client.has_valid_key)
        return web.Response()  # Never sent: the connection is already closed.

    async def _get(
        self, request: web.BaseRequest, client: FilesConnection, name: str, used_utc: float | None
    ) -> web.StreamResponse:
        """Handle a GET or HEAD for an archive. A GET first fetches a missing archive from a scheduler.

        Other schedulers also use this request to propagate an archive's last-use time (`used_utc`) or its deletion by
        `taskd clean`.
        """
        # Do not fetch on behalf of a scheduler: it queries the other schedulers itself.
        if request.method == "GET" and not client.is_scheduler and not path_exists(self._store.path(name)):
            if WHILE_FETCHING_QUERY not in request.query:
                await self._replicas.fetch(name)
            else:
                get_active_upload = partial(self._replicas.active_upload, name)
                response = await send_while_fetching(request, self._replicas.fetch(name), get_active_upload)
                if response is not None:
                    return response

        if client.is_scheduler and replication.CLEANED_HEADER in request.headers:
            await asyncio.to_thread(self._store.clean, name)
            self._store.release(name)
        elif used_utc is not None:
            self._store.renew(name, used_utc)
        elif self._is_cache:
            self._store.renew(name)

        headers = self._replica_headers(name) if client.is_scheduler else {}
        if request.method == "HEAD" or "Range" in request.headers:
            return web.FileResponse(self._store.path(name), TRANSFER_CHUNK_BYTES, headers=headers)
        return await send_stored(request, self._store, name, headers, on_corrupt=self._replicas.compare_now.set)

    async def _get_while_uploading(
        self, request: web.BaseRequest, client: FilesConnection, name: str
    ) -> web.StreamResponse:
        """Handle another node's prefetch. An archive that is still being uploaded is streamed as it arrives."""
        if not path_exists(self._store.path(name)) and (active := self._replicas.active_upload(name)):
            upload = active.upload
            headers = replication.replica_headers(upload.used_utc, upload.uploader) if client.is_scheduler else {}
            if (response := await send_growing_file(request, active, headers)) is not None:
                return response
        return await self._get(request, client, name, used_utc=None)

    def _replica_headers(self, name: str) -> dict[str, str]:
        """Return the headers that give another scheduler an archive's last-use time and uploader. Raises NotFound."""
        # Check that the archive exists before reading its uploader. Otherwise an archive that arrives in between would
        # be sent without its uploader.
        try:
            used_utc = self._store.path(name).stat().st_mtime
        except FileNotFoundError:
            raise self._store.not_found_error(name) from None
        return replication.replica_headers(used_utc, self._store.uploader(name))

    async def _put(
        self, request: web.BaseRequest, client: FilesConnection, name: str, task_permissions: TaskPermissions | None
    ) -> web.Response:
        """Store an uploaded archive if this node is the leader, otherwise forward it to the leader.

        `task_permissions` is set if the client presented a task key, which makes the upload a result or snapshot.
        """
        is_result = task_permissions is not None or (client.node_id != 0 and _RESULT_HEADER in request.headers)
        snapshot_id = SnapshotId.parse(request.headers.get(SNAPSHOT_HEADER, "")) if is_result else None
        uploader = _resolve_uploader(request, client, task_permissions)._replace(
            snapshot=snapshot_id.text if snapshot_id else ""
        )
        if not self._other_schedulers.is_local_leader:
            async with self._uploads.setdefault(uploader.user, asyncio.Semaphore(UPLOADS_MAX)):
                return await self._forward_upload(request, name, uploader, task_permissions)
        if is_result and client.has_worker_key:
            return await self._receive_claimed(request, client, name, uploader)
        return await self._receive(request, name, uploader, is_result=is_result)

    async def _receive_claimed(
        self, request: web.BaseRequest, client: FilesConnection, name: str, uploader: Uploader
    ) -> web.Response:
        """Receive a result or snapshot from a machine that has only the worker key, so its headers are untrusted.

        The upload counts against that machine's quota, unless the daemon confirms that the attempt was assigned to the
        machine and that the task was not submitted with a worker key.
        """
        ticket = request.headers[_RESULT_HEADER]
        verdict = ClaimVerdict.REFUTED
        if (task_id := task_id_from_ticket(ticket)) is not None:
            verdict = await self._claims.check(
                AttemptClaim(client.node_id, task_id, ticket, uploader.user, uploader.snapshot)
            )
        snapshot_id = SnapshotId.parse(uploader.snapshot)
        if verdict is ClaimVerdict.ASSIGNED:
            uploader = uploader._replace(machine="")
        elif verdict is not ClaimVerdict.ASSIGNED_WORKER_ORIGIN and snapshot_id is not None and snapshot_id.is_result:
            # Prevent it from superseding snapshots.
            uploader = uploader._replace(snapshot=snapshot_id._replace(chain="").text)
        try:
            return await self._receive(request, name, uploader, is_result=True)
        except TooLarge as error:
            if verdict is not ClaimVerdict.UNKNOWN:
                raise
            # On DiskFull, the worker keeps the files and retries.
            raise DiskFull(f"the leader does not know this attempt yet, and {error.message}") from None

    async def _receive(
        self, request: web.BaseRequest, name: str, uploader: Uploader, *, is_result: bool
    ) -> web.Response:
        """On the leader, store and replicate an upload, and respond with its replica count.

        An upload named SIZE_CHECK_NAME only checks for space.
        """
        if is_result:
            self._store.renew(name)  # The same archive may already be stored and about to expire.
        size = archive_size(request)
        if name == SIZE_CHECK_NAME or not path_exists(self._store.path(name)):
            await self._check_space(size, uploader, is_result=is_result)
            if not is_result:  # A result is accepted even if the standbys are full: one replica is better than none.
                await self._replicas.check_space(size, uploader)
        if name == SIZE_CHECK_NAME:
            return web.json_response({"copies": 0})
        if not path_exists(self._store.path(name)):
            upload = self._store.receive(name, size, uploader=uploader, is_result=is_result)
            send_continue(request)
            await self._replicas.receive_upload(upload, request.content)
        return web.json_response({"copies": await self._replicas.replicate(name)})

    async def _put_replica(self, request: web.BaseRequest, name: str, used_utc: float) -> web.Response:
        """Store an archive that the leader replicates to this scheduler, unless it is already here."""
        await self._replicas.wait_for_prefetch(name)
        if not path_exists(self._store.path(name)):
            uploader = parse_uploader(request.headers.get(replication.UPLOADER_HEADER, ""))
            size = archive_size(request)
            await self._evictor.update_worker_evictable_bytes(size)
            upload = self._store.receive_replica(name, size, uploader, used_utc)
            send_continue(request)
            await self._replicas.receive_upload(upload, request.content)
        return web.Response()

    async def _forward_upload(
        self, request: web.BaseRequest, name: str, uploader: Uploader, task_permissions: TaskPermissions | None
    ) -> web.Response:
        """Stream a local upload to the leader. Other nodes get NoLeader and must contact the leader directly."""
        client = request.protocol
        assert isinstance(client, FilesConnection)
        if client.node_id:
            raise NoLeader
        headers = {"Content-Length": str(archive_size(request)), **uploader_headers(uploader)}
        if task_permissions is not None:
            headers[_RESULT_HEADER] = task_permissions.ticket
        # The client gets "100 Continue" only after the leader has accepted the size.
        return await self._forward_to_leader("PUT", name, data=body_chunks(request), headers=headers, expect100=True)

    async def _forward_to_leader(self, method: str, name: str, **options: Any) -> web.Response:
        """Send a request to the leader and relay its response. Oversized or unsized responses are rejected."""
        async with self._other_schedulers.request(self._other_schedulers.leader(), method, name, **options) as response:
            if (response.content_length or MESSAGE_BYTES_MAX) >= MESSAGE_BYTES_MAX:
                raise self._other_schedulers.leader().error("the leader's response is too long")
            body = await response.read()
            return web.Response(status=response.status, body=body, content_type="application/json")

    async def _delete(self, request: web.BaseRequest, client: FilesConnection, name: str) -> web.Response:
        """Release an archive on all schedulers, so that it is retained only while unfinished tasks need it.

        Releasing another user's archive is a no-op rather than an error, because two users can upload the same bytes.
        """
        requester = _resolve_uploader(request, client, None)
        is_for_user = not requester.is_admin and (not client.node_id or USER_HEADER in request.headers)
        if is_for_user and self._store.uploader(name).user not in ("", requester.user):
            return web.Response()
        if self._other_schedulers.is_local_leader:
            await self._replicas.release(
                name, is_cleaned=requester.is_admin and replication.CLEANED_HEADER in request.headers
            )
            return web.Response()
        self._store.release(name)
        if not client.node_id:
            async with self._other_schedulers.request(
                self._other_schedulers.leader(), "DELETE", name, headers=uploader_headers(requester)
            ):
                pass
        return web.Response()

    async def _renew_or_release_pack(
        self, request: web.BaseRequest, name: str, uploader: Uploader, client: FilesConnection
    ) -> web.Response:
        """Renew (POST) or release (DELETE) a pack, which is one archive of a snapshot.

        A task renews the packs that its next snapshot reuses, and may release only those that it uploaded for the same
        snapshot. Non-leaders forward the request.
        """
        snapshot_id = SnapshotId.parse(request.headers[SNAPSHOT_HEADER])
        assert snapshot_id is not None
        if not self._other_schedulers.is_local_leader:
            if client.node_id:
                raise NoLeader
            return await self._forward_to_leader(
                request.method, name, headers=uploader_headers(uploader._replace(snapshot=snapshot_id.text))
            )
        if request.method == "POST":
            await self._fetch_with_timeout(name)
            self._store.renew(name)
            self._scrubber.on_renewed(name)
        elif self._store.snapshot_id(name) == snapshot_id and self._store.uploader(name).user == uploader.user:
            await self._replicas.release(name)
        return web.json_response({})

    async def _fetch_with_timeout(self, name: str) -> None:
        try:
            await asyncio.wait_for(self._replicas.fetch(name), FETCH_TIMEOUT_S)
        except TimeoutError:
            raise Unavailable(
                f"timed out fetching the files {name} from another scheduler", details={"node": ""}
            ) from None

    async def _replicate_and_count(self, name: str) -> web.Response:
        """Fetch, renew and replicate an archive that a new task needs.

        Responds with its replica count, or 1 if replication takes longer than REPLICATION_WAIT_S.
        """
        await self._fetch_with_timeout(name)
        self._store.renew(name)
        count = 1
        with contextlib.suppress(TimeoutError):
            count = await asyncio.wait_for(self._replicas.replicate(name), REPLICATION_WAIT_S)
        return web.json_response({"copies": count})


def _is_pack_request(request: web.BaseRequest) -> bool:
    """Whether this is a task's request to renew or release a snapshot pack."""
    return (
        request.method in ("POST", "DELETE") and SnapshotId.parse(request.headers.get(SNAPSHOT_HEADER, "")) is not None
    )


def _request_kind(request: web.BaseRequest) -> str:
    """Classify a request for FailedRequests.

    Requests that can fail independently get different kinds, so that one's success does not hide another's failures.
    """
    if request.path.startswith(STREAMS_PATH):
        return "streams"
    if request.path.endswith(SIZE_CHECK_NAME):
        return "space checks"
    if request.method == "PUT":
        if replication.USED_HEADER in request.headers:
            return "copies"
        is_result = _RESULT_HEADER in request.headers or "Authorization" in request.headers
        return "uploads of results" if is_result else "uploads"
    if request.method == "GET":
        return "lists" if request.path.endswith(("/", LISTING_NAME)) else "downloads"
    return "deletions" if request.method == "DELETE" else "lookups"


def _check_store_health(directory: Path) -> str:
    """Return the reason why the store in `directory` is unusable, or "" if it is healthy."""
    _, descriptor_error = probe_descriptors()
    if descriptor_error is not None:
        return descriptor_error.strerror or str(descriptor_error)
    try:
        return os.strerror(errno.EROFS) if os.statvfs(directory).f_flag & os.ST_RDONLY else ""
    except FileNotFoundError:  # The directory is created with the first archive.
        return ""
    except OSError as error:
        return error.strerror or str(error)


def storage_error(error: OSError, node_name: str) -> TaskdError:
    """Convert a local OSError into an API error that tells the client to keep its files and retry."""
    error_class = DiskFull if error.errno in (errno.EROFS, errno.EIO) else Unavailable
    return error_class(f"files cannot be stored or read on {node_name}: {error.strerror}")


async def _next_message(control: socket.socket) -> bytes:
    """Receive the next message from the daemon, or b"" if the daemon has exited."""
    try:
        return await asyncio.get_running_loop().sock_recv(control, MESSAGE_BYTES_MAX)
    except ConnectionResetError:  # The daemon was killed with our messages still unread.
        return b""


def uploader_for_caller(caller: Caller) -> Uploader:
    """Return the uploader to charge for an API caller's uploads."""
    return Uploader(caller.user, caller.is_admin, WORKER_ORIGIN_MACHINE if caller.origin == "worker" else "")


def uploader_headers(uploader: Uploader) -> dict[str, str]:
    """Return the headers for a request made on behalf of `uploader`."""
    headers = {USER_HEADER: quote(uploader.user)}
    if uploader.is_admin:
        headers[_ADMIN_HEADER] = "1"
    if uploader.machine:
        headers[_WORKER_HEADER] = "1"
    if uploader.snapshot:
        headers[SNAPSHOT_HEADER] = uploader.snapshot
    return headers


def _resolve_uploader(
    request: web.BaseRequest, client: FilesConnection, task_permissions: TaskPermissions | None
) -> Uploader:
    """Determine who is charged for an upload.

    Administrators and other nodes may act on behalf of a user. A node with a worker key cannot act as an administrator.
    """
    if task_permissions is not None:
        return Uploader(
            task_permissions.owner, machine=WORKER_ORIGIN_MACHINE if task_permissions.origin == "worker" else ""
        )
    caller = client.caller
    if caller is not None and not (caller.is_admin and USER_HEADER in request.headers):
        return uploader_for_caller(caller)
    quoted = request.headers.get(USER_HEADER, "").encode("ascii", errors="replace").decode()
    user = unquote(quoted)[:USER_CHARS_MAX] or "?"
    if client.has_worker_key:
        return Uploader(user, machine=client.source)
    return Uploader(
        user, _ADMIN_HEADER in request.headers, WORKER_ORIGIN_MACHINE if _WORKER_HEADER in request.headers else ""
    )


async def _serve(control: socket.socket, local: socket.socket, remote: socket.socket | None = None) -> None:
    """Receive the daemon's setup over `control`, run the file server, and exit the process."""
    setup = msgspec.msgpack.decode(control.recv(MESSAGE_BYTES_MAX), type=Setup)
    control.setblocking(False)
    await FileServer(setup, control).serve(local, remote)
    # Exit immediately: the next daemon needs the socket and port. The next file server removes partial files.
    os._exit(0)


def main(arguments: list[str]) -> None:
    """Run the file server. `arguments` are descriptors: the control socket, files.sock and a scheduler's file port."""
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, signal.SIG_IGN)  # The daemon handles these and then closes the control socket.
    asyncio.run(_serve(*(socket.socket(fileno=int(fd)) for fd in arguments)))
