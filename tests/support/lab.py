"""Two schedulers with real file stores, in one process and on a simulated clock.

The nodes come from core_simulation.py. Each runs the real archive retention and file server code. The file servers talk
TLS to each other on loopback.
"""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest
from aiohttp import web, web_fileresponse

from taskd.api.server.https import TlsListener
from taskd.api.server.unix_listener import UnixListener
from taskd.api.service import ApiResponse, CleanRequest
from taskd.config.settings import Config, NetworkSection, NodeSection, SchedulerSection
from taskd.core.events import Loaded
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.archives import find_archive_names
from taskd.core.tasks.arrays import is_array, is_array_task
from taskd.core.tasks.spec import FilesSpec, Report, ResultFiles
from taskd.daemon import archive_retention
from taskd.daemon.archive_retention import ArchiveRetention
from taskd.daemon.file_transfers import archive_url, open_session, read_response
from taskd.daemon.files import Files
from taskd.files.keys import task_key
from taskd.fileserver import blob_store
from taskd.fileserver.blob_store import Uploader
from taskd.fileserver.main import FilesConnection, FileServer, Setup, uploader_headers
from taskd.fileserver.schedulers import Cluster, FilesPort
from taskd.protocol.messages import TaskRow
from taskd.scheduler.scheduler import Scheduler
from taskd.store.base import Query, Store
from taskd.transport.keyring import Keys
from tests.support.core_simulation import CoreSimulation, Host, info, offer
from tests.support.file_nodes import KEY, sha256_hex

DAY_S = 86_400.0


class HostStoreReader:
    """The read methods of store.base.Store that archive retention needs, backed by a simulated host."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._rows = host.rows

    async def load(self) -> Loaded:
        return self._host.loaded()

    async def rows(self, ids: Sequence[bytes]) -> list[TaskRow]:
        return [self._rows[task_id] for task_id in ids if task_id in self._rows]

    async def scan(self, query: Query) -> tuple[list[TaskRow], None]:
        rows = [row for row in self._rows.values() if not query.states or row.state in query.states]
        rows = [row for row in rows if not 0 < row.finished_s < query.finished_after_utc]
        if query.only_arrays:
            return [row for row in rows if is_array(row.id)], None
        return [row for row in rows if query.with_array_tasks or not is_array_task(row.id)], None


class LabScheduler:
    """One scheduler's file store. The lab runs the steps that the daemon and file server normally run on timers."""

    def __init__(self, sim: CoreSimulation, node_id: int, home: Path, files_max: int) -> None:
        home.mkdir(exist_ok=True)
        node = info(node_id, "scheduler")
        scheduler = SchedulerSection(free_disk_min_bytes=0)
        config = Config(NodeSection(files_max=files_max), NetworkSection(listen=("127.0.0.1:0",)), scheduler=scheduler)
        self._world = sim
        self.directory = home / "files"
        self.files = Files(self.directory, f"{home}/taskd.sock", config, node, None)
        self.port = FilesPort(node_id, node.name, "127.0.0.1", self.files.server.port, KEY.fingerprint, boot=1)
        self.rows = sim.hosts[node_id].rows
        store = cast("Store", HostStoreReader(sim.hosts[node_id]))
        self.retention = ArchiveRetention(self.files, store, self.core.metadata)
        self._control = socket.socket(socket.AF_UNIX)
        setup = Setup(node, Keys(KEY).text, str(self.directory), config, self.files.server.secret)
        process = self.process = FileServer(setup, self._control)
        http = self._http = web.Server(process._handle)
        local = self.files.server._listeners[0].dup()  # UnixListener closes the duplicate.
        remote = self.files.server._listeners[1]
        assert process.keyring.current.server is not None
        self._listeners = (
            UnixListener(local, lambda: FilesConnection(process, http), process.failures),
            TlsListener(remote, process.keyring.current.server, lambda: FilesConnection(process, http)),
        )

    @property
    def core(self) -> Scheduler:
        scheduler = self._world.hosts[self.port.node_id].node.scheduler
        assert scheduler is not None
        return scheduler

    def stored_sizes(self) -> dict[str, int]:
        """Return the size of every stored archive, including evictable ones."""
        paths = [*self.directory.glob("?" * 64), *self.directory.glob("old-*/" + "?" * 64)]
        return {path.name: path.stat().st_size for path in paths}

    async def connect(self, cluster: Cluster) -> None:
        self.files.server.cluster = cluster
        await self.process._other_schedulers.update_cluster(cluster)

    async def compare(self) -> None:
        await self.process._evictor.refresh()
        await self.process._replicas.sync_once(lambda comparison: None)
        for port in self.files.server.cluster.schedulers:
            await self.process._evictable_replicas.sync_with(port)

    async def request(self, method: str, name: str, content: bytes | None = None, **headers: str) -> ApiResponse:
        async with (
            open_session(self.files.server.socket) as session,
            session.request(method, archive_url(name), data=content, headers=headers) as response,
        ):
            return await read_response(response)

    async def close(self) -> None:
        for listener in self._listeners:
            listener.close()
        await self._http.shutdown(1.0)
        self._control.close()
        self.files.server.close()


class SimulatedLab:
    """Schedulers 1 and 2, and a worker."""

    def __init__(self, home: Path, files_max: Sequence[int], settings: SchedulerSettings) -> None:
        self.world = CoreSimulation()
        self.world.utc_offset_s = time.time()
        self.world.cluster(settings=settings, offer=offer(8)).add(2, "scheduler", settings=settings)
        self.world.run(2.0)
        self.schedulers = [
            LabScheduler(self.world, node_id, home / str(node_id), size) for node_id, size in enumerate(files_max, 1)
        ]

    @property
    def running(self) -> list[LabScheduler]:
        return [it for it in self.schedulers if self.world.hosts[it.port.node_id].exited is None]

    @property
    def leader(self) -> LabScheduler:
        return next(it for it in self.running if it.core.is_leader)

    async def connect(self) -> None:
        """Let the cluster settle after a scheduler joined or left."""
        self.world.run(30.0)
        for scheduler in self.running:
            others = tuple(it.port for it in self.running if it is not scheduler)
            await scheduler.connect(Cluster(self.leader.port.node_id, others))

    async def advance_days(self, days: int) -> None:
        for _ in range(days):
            self.world.leap(60.0)  # The leader timestamps the day's work.
            self.world.leap(DAY_S - 65.0)
            self.world.run(5.0)
            for scheduler in self.running:
                await scheduler.compare()
            for scheduler in self.running:
                await scheduler.retention.purge()

    async def send(self, owner: str, content: bytes) -> str:
        """Upload an input archive for a task about to be submitted, and return its digest."""
        response = await self.leader.request("PUT", sha256_hex(content), content, **uploader_headers(Uploader(owner)))
        assert response.status == 200, response.body
        assert (await self.leader.request("POST", sha256_hex(content))).status == 200
        return sha256_hex(content)

    async def finish(self, task: bytes, content: bytes) -> str:
        """Finish a running task with `content` as its result archive, and return the digest."""
        key = task_key(self.leader.files.server.secret, self.leader.rows[task].owner, "scheduler")
        response = await self.leader.request("PUT", sha256_hex(content), content, Authorization=f"Bearer {key}")
        assert response.status == 200, response.body
        self.world.run(0.1)
        self.world.exit_task(task, report=Report(files=ResultFiles(sha256_hex(content), len(content), 1)))
        return sha256_hex(content)

    async def run(self, owner: str, content: bytes, *sent: str) -> bytes:
        """Run a task that returns `content` as its result archive."""
        (task,) = self.world.submit(owner=owner, files=FilesSpec(sent, ("out",)))
        await self.finish(task, content)
        return task

    async def clean(self, task: bytes) -> set[str]:
        """Clean a task's archives and return those that remain."""
        self.world.run(0.1)
        row = self.leader.rows[task]
        archives = dict.fromkeys(find_archive_names(row.spec, row.record), row.finished_s + 0.01)
        cleaned = await self.leader.retention.clean(CleanRequest({task}, archives, {row.owner}))
        self.world.run(0.1)
        return cleaned.remaining


@asynccontextmanager
async def simulated_lab(
    home: Path, files_max: Sequence[int], settings: SchedulerSettings | None = None
) -> AsyncIterator[SimulatedLab]:
    """Yield a connected lab. `files_max` has one limit per scheduler."""
    lab = SimulatedLab(home, files_max, settings or SchedulerSettings())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", lambda: lab.world.utc)
        patch.setattr(archive_retention, "monotonic", lambda: lab.world.now)
        patch.setattr(blob_store, "RECOUNT_INTERVAL_S", 0.0)
        patch.setattr(web_fileresponse, "NOSENDFILE", True)
        try:
            await lab.connect()
            yield lab
        finally:
            await asyncio.gather(*(scheduler.connect(Cluster(None, ())) for scheduler in lab.schedulers))
            await asyncio.gather(*(scheduler.close() for scheduler in lab.schedulers))
