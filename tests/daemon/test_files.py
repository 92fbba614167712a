"""The daemon deletes only unused archives, and starts and stops the file server."""

import asyncio
import errno
import os
import socket
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from taskd.config.settings import Config, NetworkSection
from taskd.core.events import NewTask
from taskd.core.tasks.spec import FilesSpec, TaskSpec
from taskd.daemon import archive_deletion, file_port
from taskd.daemon.files import Files
from taskd.errors import ConfigError, FilesMissing
from taskd.fileserver.schedulers import FilesPort
from taskd.protocol.messages import NodeInfo
from taskd.transport.keyring import Keys
from taskd.transport.mesh import PeerView
from tests.support.cluster import free_port
from tests.support.file_nodes import KEY, Node, sha256_hex
from tests.support.runner_harness import until

MONTH_S = 30 * 86_400.0


@pytest.fixture
async def files(tmp_path: Path) -> AsyncIterator[Files]:
    (tmp_path / "files").mkdir()
    config = Config(network=NetworkSection(listen=("127.0.0.1:0",)))
    node = NodeInfo(1, "head", ("scheduler",), b"s" * 16, 1, "1")
    daemon_files = Files(tmp_path / "files", f"{tmp_path}/taskd.sock", config, node, None)
    yield daemon_files
    daemon_files.server.close()


@pytest.fixture
def standby(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path, 2, "scheduler")
    yield node
    node.stop()


def put(directory: Path, content: bytes, age_s: float) -> str:
    path = directory / "files" / sha256_hex(content)
    path.write_bytes(content)
    os.utime(path, (0, time.time() - age_s))
    return path.name


async def test_submission_with_missing_input_archives_is_rejected_listing_them(files: Files, tmp_path: Path) -> None:
    both = TaskSpec("command", files=FilesSpec((put(tmp_path, b"new", 0), missing := sha256_hex(b"missing"))))
    with pytest.raises(FilesMissing) as caught:
        await files.deletion.protect_archives([NewTask(b"", both, b"")])
    assert caught.value.details == {"archives": [missing]}


def test_nonlocal_listen_address_error_identifies_setting() -> None:
    with pytest.raises(ConfigError, match="does not have that address") as caught:
        file_port.open_port(["203.0.113.77:7710"])
    assert caught.value.field == "network.listen"


async def test_worker_probes_leader_file_port(files: Files, scale_time) -> None:
    """Tasks with files are dispatched only to workers that can fetch them. The probe must not start a process."""
    scale_time(0)  # Every pass probes.
    leader = NodeInfo(2, "leader", ("scheduler",), b"s" * 16, 1, "1")
    peer = PeerView(leader, "127.0.0.1:7710", "", None, None, files.server.port)  # Points at this node's own port.
    peers = [peer]
    shell, mesh = SimpleNamespace(leader=2), SimpleNamespace(peers=lambda: peers)
    seen = []

    def on_reachable() -> None:
        seen.append(files.server.leader_probe.is_reachable)

    await files.server.run_once(shell, mesh, on_reachable)
    assert seen == [True]
    peers[:] = [replace(peer, files_port=free_port())]
    await files.server.run_once(shell, mesh, on_reachable)
    assert seen == [True, False]
    assert not files.server.is_running


async def test_worker_starts_file_server_eagerly(tmp_path: Path) -> None:
    node = NodeInfo(1, "lab", ("worker",), b"s" * 16, 1, "1")
    process = Files(tmp_path / "files", f"{tmp_path}/taskd.sock", Config(), node, None).server
    try:
        process.start_eagerly(SimpleNamespace(keyring=SimpleNamespace(keys=Keys(KEY))))
        assert process.is_running
    finally:
        process.close()


async def test_archive_missing_on_standby_is_detected_after_standby_restart(
    standby: Node, files: Files, tmp_path: Path
) -> None:
    replica = standby.files / put(tmp_path, b"data", 0)
    replica.write_bytes(b"data")
    node = NodeInfo(2, "standby", ("scheduler",), b"s" * 16, 1, "1")
    peers = [PeerView(node, "127.0.0.1:7710", KEY.fingerprint, None, None, standby.port)]
    shell = SimpleNamespace(leader=1)
    mesh = SimpleNamespace(peers=lambda: peers, keyring=SimpleNamespace(keys=Keys(KEY)))
    await files.server.run_once(shell, mesh, lambda: None)
    await until(lambda: files.server._comparison is not None and files.server._comparison.cluster.schedulers)
    assert files.server.replication_problems() == {}
    replica.unlink()
    peers[0] = replace(peers[0], node=replace(node, boot=2))
    await files.server.run_once(shell, mesh, lambda: None)
    await until(files.server.replication_problems)
    assert files.server.replication_problems()[2].startswith("standby is missing 1 archive")


async def test_one_user_cannot_exhaust_connections_for_input_file_replication(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested: list[str] = []
    release = asyncio.Event()

    async def fake_request(session: object, method: str, name: str) -> SimpleNamespace:
        requested.append(name)
        if name == "of bert":
            await release.wait()
        return SimpleNamespace(status=404)

    monkeypatch.setattr(archive_deletion, "request_file_server", fake_request)
    many = asyncio.gather(*(files.deletion._replicate({"of bert"}, "bert") for _ in range(100)))
    await asyncio.create_task(files.deletion._replicate({"of anna"}, "anna"))
    assert requested.count("of bert") == archive_deletion.OWNER_REPLICATING_MAX
    release.set()
    await many


async def test_worker_prunes_long_unused_archives(files: Files, tmp_path: Path) -> None:
    new = put(tmp_path, b"new", 0)
    put(tmp_path, b"old", MONTH_S)
    await files.deletion.prune_cache_once()
    assert os.listdir(tmp_path / "files") == [new]


@pytest.mark.parametrize(("number", "is_blamed"), [(errno.ECONNREFUSED, True), (errno.EADDRNOTAVAIL, False)])
def test_firewall_is_not_blamed_for_local_port_exhaustion(
    monkeypatch: pytest.MonkeyPatch, number: int, is_blamed: bool
) -> None:
    def fail(*arguments: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(socket, "create_connection", fail)
    problem = file_port._probe(FilesPort(1, "head", "127.0.0.1", 7712, "", boot=1))
    assert problem is not None
    assert ("firewall" in problem.advice) == is_blamed
