"""Archive transfer between machines through the file server."""

import asyncio
import io
import json
import os
import secrets
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from taskd.api.server.https import HANDSHAKES_MAX
from taskd.api.server.unix_auth import UnixAuthenticator
from taskd.config.settings import Config, NodeSection, SchedulerSection
from taskd.core.tasks.checkpoints import SnapshotId
from taskd.errors import DiskFull, Forbidden, TaskdError
from taskd.files.archive import PREFETCH_QUERY, Member
from taskd.files.keys import task_key
from taskd.files.staging import FileTransfer
from taskd.files.upload import DeliveryProgress, ResultUpload, SnapshotUpload, StoreConnection
from taskd.fileserver import blob_store, download, main, replication, schedulers
from taskd.fileserver.blob_store import Uploader
from taskd.fileserver.eviction import StoreEvictor
from taskd.fileserver.streams import SplicedEnd
from taskd.protocol.messages import Role
from taskd.transport.keyring import Keys
from taskd.util.ipc.stream_frames import build_stream_request
from tests.support.cluster import eventually
from tests.support.file_nodes import KEY, SECRET, TASK_HEADERS, Node, sha256_hex

Make = Callable[..., Node]
CONTENT = b"0123456789" * 300_000
NAME = sha256_hex(CONTENT)
HALF = len(CONTENT) // 2
DAY_S = 86_400.0


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    with ExitStack() as stack:

        def make_node(node_id: int, *roles: Role, **options: Any) -> Node:
            node = Node(tmp_path, node_id, *roles, **options)
            stack.callback(node.stop)
            return node

        yield make_node


def cluster(make: Make, scheduler_count: int, workers: int, **options: Any) -> list[Node]:
    """Start and return the schedulers (the first is the leader), followed by workers that have the worker key."""
    scheduler_nodes = [make(number, "scheduler", **options) for number in range(1, scheduler_count + 1)]
    worker_nodes = [make(number, "worker", key=KEY.worker_key, **options) for number in range(11, workers + 11)]
    for node in (*scheduler_nodes, *worker_nodes):
        node.send_cluster_state(scheduler_nodes[0], *scheduler_nodes)
    return [*scheduler_nodes, *worker_nodes]


def test_archive_is_transferred_between_workers(make: Make) -> None:
    head, one, other = cluster(make, 1, 2)
    assert one.request("GET", NAME, **TASK_HEADERS)[0] == 404
    assert one.request("PUT", NAME, CONTENT) == (200, b'{"copies": 1}')
    assert head.has(CONTENT)
    assert other.request("GET", NAME, **TASK_HEADERS) == (200, CONTENT)
    assert other.has(CONTENT)


def test_upload_is_acknowledged_after_replication_to_standby(make: Make) -> None:
    head, standby, worker = cluster(make, 2, 1)
    assert worker.request("PUT", NAME, CONTENT) == (200, b'{"copies": 2}')
    assert head.has(CONTENT)
    assert standby.has(CONTENT)


def test_standby_fetches_missing_archives_and_serves_them_back(make: Make) -> None:
    head = make(1, "scheduler")
    head.send_cluster_state(head)
    assert head.request("PUT", NAME, CONTENT, **TASK_HEADERS) == (200, b'{"copies": 1}')
    standby = make(2, "scheduler", files_max=len(CONTENT) + 10_000)  # Above the limit for submissions.
    for node in (head, standby):
        node.send_cluster_state(head, head, standby)
    eventually(lambda: standby.has(CONTENT))
    assert (standby.files / NAME).stat().st_mtime == (head.files / NAME).stat().st_mtime
    (head.files / NAME).unlink()
    assert head.request("GET", NAME) == (200, CONTENT)


def test_wiped_leader_refetches_archives_and_reports_backlog(make: Make) -> None:
    head, standby = make(1, "scheduler"), make(2, "scheduler")
    (standby.files / NAME).write_bytes(CONTENT)
    head.send_cluster_state(head, standby)
    head.wait_for_report("the leader still has to fetch 1 archive of task files from n2")
    head.wait_for_report("")
    assert head.has(CONTENT)


def test_failed_replication_is_counted_and_reported(make: Make) -> None:
    head, standby = make(1, "scheduler"), make(2, "scheduler", files_max=1000)
    for node in (head, standby):
        node.send_cluster_state(head, head, standby)
    assert head.request("PUT", NAME, CONTENT, **TASK_HEADERS) == head.request("POST", NAME) == (200, b'{"copies": 1}')
    head.wait_for_report("n2 is missing 1 archive")


@pytest.mark.parametrize(("files_max", "status"), [(1 << 20, 413), (5 << 20, 507)])
def test_leader_accepts_only_archives_that_fit_on_every_standby(make: Make, files_max: int, status: int) -> None:
    head, large, small = make(1, "scheduler"), make(2, "scheduler"), make(3, "scheduler", files_max=files_max)
    for node in (head, large, small):
        node.send_cluster_state(head, head, large, small)
    small.wait_for_report("")  # Its first comparison would fetch the archive too, and two copies do not fit.
    earlier = bytes(files_max // 2)
    assert head.request("PUT", sha256_hex(earlier), earlier) == (200, b'{"copies": 3}')
    actual_status, response = head.request("PUT", NAME, CONTENT)
    assert (actual_status, head.has(CONTENT)) == (status, False)
    assert b"the scheduler n3 must store a replica" in response
    assert f"is {files_max >> 20} MiB".encode() in response
    small.stop()
    assert head.request("PUT", NAME, CONTENT) == (200, b'{"copies": 2}')


def test_worker_fetches_from_standby_while_there_is_no_leader(make: Make) -> None:
    standby, worker = make(2, "scheduler"), make(11, "worker", key=KEY.worker_key)
    (standby.files / NAME).write_bytes(CONTENT)
    worker.send_cluster_state(None, standby)
    assert worker.request("GET", NAME) == (200, CONTENT)
    assert worker.request("GET", "0" * 64)[0] == 503, "the next leader may have it"


def test_download_fails_promptly_when_scheduler_is_lost(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    with (head.files / NAME).open("wb") as file:
        file.truncate(1_000_000_000)
    with ThreadPoolExecutor(1) as pool:
        fetch = pool.submit(worker.request, "GET", NAME)
        (partial_file,) = eventually(lambda: list(worker.files.glob("*.new")))
        head.freeze()
        sizes = [-1]

        def has_stalled() -> bool:
            sizes.append(partial_file.stat().st_size)
            return sizes[-1] == sizes[-2]

        eventually(has_stalled)
        worker.send_cluster_state(None)
        status, response = fetch.result()
    assert (status, b"no files can be sent to or from n1" in response) == (503, True), response


@pytest.mark.parametrize("fault", ["none", "leader replica is corrupt", "the leader dies"])
def test_streaming_download_starts_early_but_completes_only_if_archive_is_intact(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, fault: str
) -> None:
    read_stored = download.read_stored
    gate = tmp_path / "gate"

    def read_the_rest_later(descriptor: int, name: str, start: int, size: int) -> bytes:
        eventually(lambda: start == 0 or gate.exists())
        return read_stored(descriptor, name, start, size)

    monkeypatch.setattr(download, "read_stored", read_the_rest_later)
    monkeypatch.setattr(download, "FOLLOWED_BYTES_MIN", len(CONTENT))
    head, _, worker = cluster(make, 2, 1)
    assert head.request("PUT", NAME, CONTENT) == (200, b'{"copies": 2}')
    if fault == "leader replica is corrupt":
        (head.files / NAME).write_bytes(CONTENT[:-9] + b"!" * 9)
    with closing(HTTPConnection("files")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(worker.socket)
        connection.request("GET", f"/v1/files/{NAME}?follow")
        with connection.getresponse() as response:
            assert response.read(10) == CONTENT[:10]
            if fault == "the leader dies":
                head.stop()
            gate.touch()
            if fault == "none":
                assert response.read() == CONTENT[10:]
            else:
                with pytest.raises((IncompleteRead, ConnectionError)):
                    response.read()
    assert worker.request("GET", NAME) == (200, CONTENT)


def test_regular_download_falls_back_when_leader_replica_is_corrupt(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "FOLLOWED_BYTES_MIN", len(CONTENT))
    monkeypatch.setattr(download, "FOLLOW_POLL_S", 0.0)
    head, _, worker = cluster(make, 2, 1)
    assert head.request("PUT", NAME, CONTENT) == (200, b'{"copies": 2}')
    (head.files / NAME).write_bytes(CONTENT[::-1])
    assert worker.request("GET", NAME) == (200, CONTENT)


@contextmanager
def half_uploaded(node: Node, leader: Node) -> Iterator[socket.socket]:
    """Yield a task's connection once the first half of CONTENT has reached the leader."""
    with socket.socket(socket.AF_UNIX) as task:
        task.connect(node.socket)
        headers = f"Content-Length: {len(CONTENT)}\r\nAuthorization: {TASK_HEADERS['Authorization']}"
        task.sendall(f"PUT /v1/files/{NAME} HTTP/1.0\r\n{headers}\r\n\r\n".encode() + CONTENT[:HALF])
        eventually(lambda: has_half(leader))
        yield task


def has_half(node: Node) -> bool:
    return any(path.stat().st_size > HALF - io.DEFAULT_BUFFER_SIZE for path in node.files.glob("*.new"))


def prefetch(node: Node) -> None:
    assert node.request("POST", f"{NAME}?{PREFETCH_QUERY}") == (202, b"")


@pytest.mark.parametrize("role", ["worker", "standby"])
def test_prefetch_streams_result_during_upload_and_downloads_it_once(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, role: str
) -> None:
    receive_copy = blob_store.ArchiveStore.receive_replica

    def logged(store: blob_store.ArchiveStore, *arguments: Any) -> blob_store.Upload:
        with (tmp_path / "copies").open("a") as log:
            log.write("x")
        return receive_copy(store, *arguments)

    monkeypatch.setattr(blob_store.ArchiveStore, "receive_replica", logged)
    head, prefetcher, worker = cluster(make, 2, 1) if role == "standby" else cluster(make, 1, 2)
    with half_uploaded(worker, head) as task:
        prefetch(prefetcher)
        eventually(lambda: has_half(prefetcher))
        prefetch(prefetcher)
        task.sendall(CONTENT[HALF:])
        with task.makefile("rb") as response:
            assert response.read().endswith(b'{"copies": 2}' if role == "standby" else b'{"copies": 1}')
    assert prefetcher.request("GET", NAME) == (200, CONTENT)
    assert (tmp_path / "copies").read_text() == "x"
    if role == "standby":
        assert (prefetcher.files / f"{NAME}.sender").read_text() == (head.files / f"{NAME}.sender").read_text()


@pytest.mark.parametrize("fault", ["the upload is interrupted", "the upload is corrupt", "the leader dies"])
def test_prefetch_of_failed_upload_is_cleaned_up_and_later_fetch_works(make: Make, fault: str) -> None:
    head, standby, worker, prefetcher = cluster(make, 2, 2)
    with half_uploaded(worker, head) as task:
        prefetch(prefetcher)
        eventually(lambda: has_half(prefetcher))
        if fault == "the upload is corrupt":
            task.sendall(CONTENT[HALF:][::-1])
            assert b" 409 " in task.recv(100)
        elif fault == "the leader dies":
            head.stop()
            for node in (standby, worker, prefetcher):
                node.send_cluster_state(standby, standby)
    eventually(lambda: not os.listdir(prefetcher.files))
    eventually(lambda: worker.request("PUT", NAME, CONTENT, **TASK_HEADERS)[0] == 200)
    assert prefetcher.request("GET", NAME) == (200, CONTENT)


def test_stalled_upload_does_not_block_archive_that_another_upload_completed(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "STALL_TIMEOUT_S", 3600.0)  # A trickle of bytes has the same effect.
    head, standby, worker, prefetcher = cluster(make, 2, 2)
    with half_uploaded(worker, head):
        prefetch(prefetcher)
        prefetch(standby)
        eventually(lambda: has_half(prefetcher) and has_half(standby))
        assert head.request("PUT", NAME, CONTENT) == (200, b'{"copies": 2}')
        assert prefetcher.request("GET", NAME) == (200, CONTENT)


def test_stalled_prefetch_yields_its_space_to_download(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    prefetcher = make(12, "worker", key=KEY.worker_key, files_max=len(CONTENT) * 3 // 2)
    prefetcher.send_cluster_state(head, head)
    of_next_attempt = CONTENT[::-1]
    with half_uploaded(worker, head):
        prefetch(prefetcher)
        eventually(lambda: has_half(prefetcher))
        assert head.request("PUT", sha256_hex(of_next_attempt), of_next_attempt)[0] == 200
        assert prefetcher.request("GET", sha256_hex(of_next_attempt)) == (200, of_next_attempt)


def test_prefetches_cannot_exhaust_connections_to_leader(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedulers, "SCHEDULER_CONNECTIONS_MAX", replication.PREFETCHES_MAX + 1)
    monkeypatch.setattr(replication, "STALL_TIMEOUT_S", 3600.0)
    head, worker = cluster(make, 1, 1)
    with ExitStack() as stack:
        for number in range(2 * replication.PREFETCHES_MAX):
            assert b" 100 " in stack.enter_context(start_upload(head, number, 1000, "bob")).recv(100)
            assert worker.request("POST", f"{number:064}?{PREFETCH_QUERY}")[0] == 202
        assert worker.request("PUT", NAME, CONTENT, **TASK_HEADERS)[0] == 200


def start_upload(node: Node, number: int, size: int, user: str) -> socket.socket:
    """Return a client connection that announces an upload but sends no body."""
    client = socket.socket(socket.AF_UNIX)
    client.connect(node.socket)
    headers = f"Content-Length: {size}\r\nExpect: 100-continue\r\n{main.USER_HEADER}: {user}"
    client.sendall(f"PUT /v1/files/{number:064} HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n".encode())
    return client


def test_one_user_cannot_fill_whole_store(make: Make) -> None:
    head, _ = cluster(make, 1, 1, files_max=5 * len(CONTENT))
    with ExitStack() as stack:
        uploads = (stack.enter_context(start_upload(head, number, len(CONTENT), "bob")) for number in range(5))
        assert [int(upload.recv(100).split()[1]) for upload in uploads] == [100, 100, 100, 507, 507]
        assert head.request("PUT", NAME, CONTENT, **main.uploader_headers(Uploader("ana")))[0] == 200


@pytest.mark.parametrize("successor", ["restarted", "standby", "late standby"])
def test_quota_usage_survives_restart_and_failover(make: Make, successor: str) -> None:
    bob = main.uploader_headers(Uploader("bob"))
    first, second = bytes([1]) * 500_000, bytes([2]) * 300_000
    head, *standbys = cluster(make, 2 if successor == "standby" else 1, 0, files_max=1_000_000)
    assert head.request("PUT", sha256_hex(first), first, **bob)[0] == 200
    if successor == "late standby":
        standbys.append(make(2, "scheduler", files_max=1_000_000))
        standbys[0].send_cluster_state(head, head)
        eventually(lambda: standbys[0].has(first))
    head.stop()
    leader = standbys[0] if standbys else make(1, "scheduler", files_max=1_000_000)
    leader.send_cluster_state(leader)
    eventually(lambda: leader.request("PUT", sha256_hex(first), first, **bob)[0] == 200)
    status, response = leader.request("PUT", sha256_hex(second), second, **bob)
    assert (status, b"the share of bob" in response) == (507, True)
    assert leader.request("PUT", sha256_hex(second), second, **main.uploader_headers(Uploader("ana")))[0] == 200


def test_slow_uploads_of_one_user_leave_connections_for_others(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedulers, "SCHEDULER_CONNECTIONS_MAX", main.UPLOADS_MAX + 1)
    _, worker = cluster(make, 1, 1)
    with ExitStack() as stack:
        uploads = [stack.enter_context(start_upload(worker, number, 1000, "bob")) for number in range(20)]
        assert all(b" 100 " in upload.recv(100) for upload in uploads[: main.UPLOADS_MAX])
        assert worker.request("PUT", NAME, CONTENT, **TASK_HEADERS)[0] == 200


def test_uploads_under_spoofed_user_names_are_limited_to_quarter_of_store(make: Make) -> None:
    (head,) = cluster(make, 1, 0, files_max=4_000_000)
    statuses = []
    for number in range(4):
        content = bytes([number]) * 400_000
        key = task_key(SECRET, f"invented{number}", "worker")
        statuses.append(head.request("PUT", sha256_hex(content), content, Authorization=f"Bearer {key}")[0])
    assert statuses == [200, 200, 507, 507]


async def test_upload_accounting_completes_even_if_request_is_cancelled_at_last_step() -> None:
    store, upload, content = Mock(), Mock(), Mock(readany=AsyncMock(return_value=b""))
    upload_finished = asyncio.Event()
    store.finish_upload.side_effect = lambda _: upload_finished.set()
    loop = asyncio.get_running_loop()
    filling = asyncio.create_task(
        replication.ArchiveReplicator(store, Mock(), StoreEvictor(store)).receive_upload(upload, content)
    )
    upload.drop.side_effect = lambda: loop.call_soon_threadsafe(filling.cancel)
    await asyncio.wait_for(upload_finished.wait(), 20)


def test_reading_archive_does_not_extend_its_retention(make: Make) -> None:
    (head,) = cluster(make, 1, 0)
    head.request("PUT", NAME, CONTENT)
    before_s = (head.files / NAME).stat().st_mtime
    assert head.request("GET", NAME)[0] == 200
    assert (head.files / NAME).stat().st_mtime == before_s


def test_task_key_can_only_upload_results(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UnixAuthenticator, "admit", Mock(side_effect=Forbidden()))
    (head,) = cluster(make, 1, 0)
    valid_key = task_key(SECRET, "ana", "scheduler")
    forged = valid_key.replace(b"ana".hex(), b"ben".hex())
    for method, name, key, status in (
        ("PUT", NAME, valid_key, 200),
        ("GET", NAME, valid_key, 403),
        ("DELETE", NAME, valid_key, 403),
        ("PUT", NAME, forged, 403),
        ("PUT", NAME, task_key("guessed", "ana", "scheduler"), 403),
    ):
        body = CONTENT if method == "PUT" else None
        assert head.request(method, name, body, Authorization=f"Bearer {key}")[0] == status, (method, key)


def test_unix_socket_user_is_authenticated_on_connect_not_on_first_request(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise an idle connection from a borrowed Unix account could later act as that account's next owner."""

    async def admit(*_: object) -> None:
        (tmp_path / "identified").touch()

    monkeypatch.setattr(UnixAuthenticator, "admit", admit)
    (head,) = cluster(make, 1, 0)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.connect(head.socket)
        eventually((tmp_path / "identified").exists)


def test_result_upload_extends_retention_of_identical_input_archive(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    worker.request("PUT", NAME, CONTENT)
    sent_utc = (head.files / NAME).stat().st_mtime
    assert worker.request("PUT", NAME, CONTENT, **TASK_HEADERS)[0] == 200
    assert (head.files / NAME).stat().st_mtime - sent_utc > DAY_S


def test_released_result_becomes_purgeable_on_all_schedulers(make: Make) -> None:
    head, standby, worker = cluster(make, 2, 1)
    worker.request("PUT", NAME, CONTENT, **TASK_HEADERS)

    def is_released_everywhere() -> bool:
        """Repeats the request, because the standby's first comparison may still be fetching the archive."""
        assert worker.request("DELETE", NAME, **{main.USER_HEADER: "ana"})[0] == 200
        assert (head.files / NAME).stat().st_mtime == 0, (
            "the next purge removes it, unless an unfinished task references it"
        )
        return (standby.files / NAME).stat().st_mtime == 0  # Otherwise the leader would fetch it again.

    eventually(is_released_everywhere)


def test_user_cannot_release_another_users_result(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    worker.request("PUT", NAME, CONTENT, **TASK_HEADERS)
    for node in (head, worker):
        assert node.request("DELETE", NAME, **{main.USER_HEADER: "ben"})[0] == 200
        assert (head.files / NAME).stat().st_mtime > 0


def test_closed_leader_port_is_reported_as_connection_refused(make: Make) -> None:
    head, worker = make(1, "scheduler"), make(2, "worker")
    head.stop()
    worker.send_cluster_state(head, head)
    eventually(lambda: b"): Connection refused" in worker.request("PUT", sha256_hex(b"x"), b"x")[1])


def test_file_server_exits_cleanly_when_daemon_is_killed(make: Make) -> None:
    assert make(1, "scheduler").lose_daemon() == 0


def test_rejected_upload_returns_error_code_and_reason(make: Make) -> None:
    head, worker = cluster(make, 1, 1, files_max=8_000_000)
    for node in (head, worker):
        status, response = node.request("PUT", "0" * 64, b"other bytes")
        assert (status, json.loads(response)["error"]["code"]) == (409, "conflict")
    status, response = worker.request("PUT", NAME, CONTENT)
    assert (status, json.loads(response)["error"]["code"]) == (413, "too_large")
    assert "allows 1 MiB" in json.loads(response)["error"]["message"]
    assert list(head.files.iterdir()) == []


@pytest.mark.parametrize("change", ["content", "removal"])
def test_result_modified_during_upload_raises_error(make: Make, tmp_path: Path, change: str) -> None:
    head, worker = cluster(make, 1, 1)
    path = tmp_path / "model"
    path.write_bytes(CONTENT)

    def change_after_packing(progress: DeliveryProgress) -> None:
        if (progress.step, progress.fraction) != ("sends", 0.0) or progress.archive:
            return
        if change == "content":
            path.write_bytes(CONTENT[::-1])
        else:
            path.unlink()

    transfer = FileTransfer(worker.socket, task_key(SECRET, "ana", "scheduler"))
    members = [Member.from_stat("model", str(path), path.stat())]
    upload = ResultUpload(transfer, members, change_after_packing, wait=lambda error: pytest.fail(error.message))
    with pytest.raises(TaskdError, match="a file changed while it was being sent"):
        upload.run(warn=lambda text: None)
    eventually(lambda: not os.listdir(head.files))


def test_concurrent_requests_for_archive_share_one_download(make: Make) -> None:
    # There is no space for two concurrent downloads.
    head, worker = cluster(make, 1, 1, files_max=len(CONTENT) * 3 // 2)
    head.request("PUT", NAME, CONTENT, **TASK_HEADERS)
    with ThreadPoolExecutor(5) as pool:
        assert list(pool.map(lambda _: worker.request("GET", NAME, **TASK_HEADERS), range(5))) == [(200, CONTENT)] * 5


# -- Attacks -----------------------------------------------------------------------------------------------------------


def test_worker_key_can_read_archives_only_by_digest(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    head.request("PUT", NAME, CONTENT)
    for method, name, status in (
        ("GET", NAME, 200),
        ("GET", "0" * 64, 404),
        ("GET", "", 404),
        ("DELETE", "0" * 64, 200),
    ):
        assert worker.request(method, name, at=head)[0] == status, (method, name)


def test_open_connection_is_rejected_after_its_key_expires(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(
        Keys, "valid_keys", lambda keys, now_utc: () if (tmp_path / "ended").exists() else (keys.current,)
    )
    head, worker = cluster(make, 1, 1)
    with closing(HTTPConnection("files")) as connection:
        connection.sock = worker.connect(head)
        for status in (404, 403):
            connection.request("GET", f"/v1/files/{NAME}")
            with connection.getresponse() as response:
                assert response.status == status
                response.read()
            (tmp_path / "ended").touch()


def test_corrupt_replica_is_removed_and_can_be_uploaded_again(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    (head.files / NAME).write_bytes(CONTENT[:-1] + b"!")
    assert worker.request("GET", NAME, **TASK_HEADERS)[0] == 503
    assert list(worker.files.iterdir()) == list(head.files.iterdir()) == []
    assert worker.request("GET", NAME, **TASK_HEADERS)[0] == 404
    assert worker.request("PUT", NAME, CONTENT)[0] == 200
    assert worker.request("GET", NAME, **TASK_HEADERS) == (200, CONTENT)


def test_idle_connections_do_not_block_clients(make: Make) -> None:
    head, worker = cluster(make, 1, 1)
    with ExitStack() as silent:
        for _ in range(HANDSHAKES_MAX + 10):
            silent.enter_context(socket.create_connection(("127.0.0.1", head.port)))
        assert worker.request("PUT", NAME, CONTENT)[0] == 200


def test_connections_are_limited_per_machine(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "CONNECTIONS_MAX", 1)
    head, worker = cluster(make, 1, 1)
    with worker.connect(head) as silent:
        with pytest.raises(ConnectionError):
            worker.request("HEAD", NAME, at=head)
        silent.close()
        eventually(lambda: is_served(worker, head))


def connect_from_address(node: Node, head: Node, number: int) -> socket.socket:
    """Connect with this node's key from another source address, as if from another machine."""
    return node.connect(head, source=f"127.0.0.{number}")


def test_relayed_streams_have_global_limit_that_no_single_machine_can_exhaust(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main, "STREAMS_MAX", 16, raising=False)
    head, worker = cluster(make, 1, 1)
    # Wait until the node knows that it is the leader.
    eventually(lambda: worker.request("PUT", sha256_hex(b"a"), b"a")[0] == 200)
    with ExitStack() as stack:

        def is_joined(machine: int) -> bool:
            name = secrets.token_hex(16)
            ends = [stack.enter_context(connect_from_address(worker, head, machine)) for _ in range(2)]
            for end, side in zip(ends, ("client", "task"), strict=True):
                end.sendall(build_stream_request(name, side))
            return all(b" 101 " in end.recv(1000) for end in ends)

        assert [is_joined(1) for _ in range(5)] == [True, True, True, True, False]
        assert [is_joined(2) for _ in range(3)] == [True, True, False]
        assert [is_joined(3) for _ in range(2)] == [True, False]


def test_relayed_streams_are_limited_per_local_user(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "USER_STREAMS_MAX", 2)
    (head,) = cluster(make, 1, 0)
    # Wait until the node knows that it is the leader.
    eventually(lambda: head.request("PUT", sha256_hex(b"a"), b"a")[0] == 200)
    with ExitStack() as stack:

        def is_joined() -> bool:
            name = secrets.token_hex(16)
            ends = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2)]
            for end, side in zip(ends, ("client", "task"), strict=True):
                end.connect(head.socket)
                end.sendall(build_stream_request(name, side))
            return all(b" 101 " in end.recv(1000) for end in ends)

        assert [is_joined(), is_joined()] == [True, False]


def test_connections_authenticated_with_worker_key_have_global_limit(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main, "WORKER_CONNECTIONS_MAX", 3, raising=False)
    head, standby, worker = cluster(make, 2, 1)
    with ExitStack() as stack:

        def is_accepted(machine: int) -> bool:
            with suppress(ConnectionError):
                connection = stack.enter_context(connect_from_address(worker, head, machine))
                connection.sendall(f"HEAD /v1/files/{NAME} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
                return b" 404 " in connection.recv(1000)
            return False

        assert [is_accepted(machine) for machine in range(2, 7)] == [True, True, True, False, False]
        assert is_served(standby, head)


def is_served(node: Node, head: Node) -> bool:
    with suppress(ConnectionError):
        return node.request("HEAD", "0" * 64, at=head)[0] == 404
    return False


def test_stalled_transfers_time_out(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "STALL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(main, "CONNECTIONS_MAX", 1)
    head, worker = cluster(make, 1, 1)
    with worker.connect(head) as sender:
        sender.sendall(f"PUT /v1/files/{NAME} HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nbegin".encode())
        assert b" 408 " in sender.recv(1000)
    assert list(head.files.iterdir()) == []
    large = bytes(50_000_000)
    (head.files / sha256_hex(large)).write_bytes(large)
    eventually(lambda: is_served(worker, head))
    with worker.connect(head) as reader:
        reader.sendall(f"GET /v1/files/{sha256_hex(large)} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert b" 200 " in reader.recv(15)
        eventually(lambda: is_served(worker, head))


def test_archive_awaiting_leader_fsync_is_not_reported_missing_on_standby(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_unblocked = tmp_path / "disk answers"
    monkeypatch.setattr(blob_store, "sync_directory", lambda path: eventually(disk_unblocked.exists))
    head, standby = make(1, "scheduler"), make(2, "scheduler")
    head.send_cluster_state(head)
    with ThreadPoolExecutor(1) as thread:
        stored = thread.submit(head.request, "PUT", NAME, CONTENT)
        eventually(lambda: head.has(CONTENT))
        head.send_cluster_state(head, head, standby)
        while not (comparison := head.next_comparison()).cluster.schedulers:
            pass
        disk_unblocked.touch()
        assert stored.result()[0] == 200
    assert comparison.problems == {}


async def test_stream_closes_cleanly_when_both_ends_lose_connection() -> None:
    """asyncio's TLS transport cannot be aborted once its connection is lost and aiohttp has closed it."""
    transports = [Mock(), Mock()]
    one, other = map(SplicedEnd, transports)
    one.join(other)
    one.connection_lost(None)
    transports[0].abort.side_effect = AttributeError
    other.connection_lost(ConnectionResetError())
    assert other.closed.is_set()


def test_store_full_error_identifies_node_and_owner(tmp_path: Path) -> None:
    config = Config(NodeSection(name="lab7", files_max=1 << 20), scheduler=SchedulerSection(free_disk_min_bytes=0))
    store = blob_store.ArchiveStore(tmp_path, config)
    upload = store.receive(NAME, 700_000, uploader=Uploader("ana"))
    for size, details in ((100_000, {"owner": "ana"}), (300_000, {})):
        with pytest.raises(DiskFull, match="on lab7") as raised:
            store.check_space(size, Uploader("ana"))
        assert raised.value.details == details
    upload.close()


def snapshot_upload(node: Node, owner: str, number: int) -> SnapshotUpload:
    """Return the uploader that a shim on this node would use for snapshot `number`."""
    transfer = FileTransfer(node.socket, task_key(SECRET, owner, "scheduler"))
    snapshot_id = SnapshotId("a" * 32, f"1.1.1.1.1.{'a' * 32}", number)
    return SnapshotUpload(StoreConnection(transfer, snapshot_id), on_progress=lambda _: None, wait=lambda _: None)


def test_snapshot_data_can_be_released_only_by_snapshot_that_uploaded_it(make: Make) -> None:
    head, standby = cluster(make, 2, 0)
    upload = snapshot_upload(standby, "ana", 1)
    assert not upload.has(sha256_hex(b"pack"))
    name = upload.put(4, lambda file: file.write(b"pack"))
    assert upload.has(name)
    snapshot_upload(standby, "ana", 2).release(name)
    snapshot_upload(standby, "bob", 1).release(name)
    assert (head.files / name).stat().st_mtime != blob_store.RELEASED_UTC
    upload.release(name)
    assert (head.files / name).stat().st_mtime == blob_store.RELEASED_UTC


def test_evictable_archive_is_retained_again_if_another_scheduler_used_it_recently(make: Make) -> None:
    head = make(1, "scheduler")
    standby = make(2, "scheduler")
    for node in (head, standby):
        node.send_cluster_state(node)
        assert node.request("PUT", sha256_hex(b"result"), b"result", **TASK_HEADERS)[0] == 200
    store = blob_store.ArchiveStore(standby.files, Config())
    store.renew(sha256_hex(b"result"), 100.0)
    store.retire(sha256_hex(b"result"), "results", 100.0)
    assert store.is_evictable(sha256_hex(b"result"))
    standby.send_cluster_state(head, head, standby)
    eventually(lambda: standby.has(b"result") and not store.expired())
