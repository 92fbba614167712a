"""Tests that archives are streamed through the API, including through a non-leader node.

`make bench NAME=large-files` measures the daemons' memory use.
"""

import hashlib
import io
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import pytest

from taskd import Client
from taskd.api.server.tokens import TokenFile
from taskd.cli.main import run as taskd
from taskd.client.errors import ApiError
from taskd.client.files.task_files import TaskFiles
from taskd.client.request import HttpRequest
from taskd.client.transport import Transport
from taskd.client.windows import WAIT_STEP_S
from taskd.daemon.file_transfers import USER_TRANSFERS_MAX
from taskd.util.system.paths import files_socket
from tests.support.cluster import Cluster, eventually
from tests.support.https_cluster import access_file_of, https_cluster

LARGE_BYTES = 17 << 20  # above the request body limit
PART = bytes(1 << 20)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with https_cluster(tmp_path_factory.mktemp("large"), "200MiB") as started:
        yield started


@pytest.fixture
def remote(lab: Cluster) -> Iterator[Transport]:
    """An HTTPS connection to the non-leader node."""
    with Transport(access=str(access_file_of(lab.daemons[1]))) as transport:
        yield transport


def upload(size: int, send: Callable[[BinaryIO], object], name: str = "0" * 64) -> HttpRequest:
    return HttpRequest("PUT", f"/v1/files/{name}", send=send, size=size)


def must_not_send(_: BinaryIO) -> None:
    pytest.fail("the client was asked for the body")


def partial_uploads(lab: Cluster) -> list[Path]:
    return list((lab.head.home / "scheduler/files").glob("*.new"))


def test_upload_survives_daemon_being_suspended_with_sigstop(lab: Cluster, remote: Transport) -> None:
    content = os.urandom(LARGE_BYTES)
    resume = threading.Timer(3 * WAIT_STEP_S, lab.daemons[1].signal, [signal.SIGCONT])

    def send(file: BinaryIO) -> None:
        lab.daemons[1].signal(signal.SIGSTOP)
        resume.start()
        file.write(content)

    assert remote.request(upload(len(content), send, hashlib.sha256(content).hexdigest())) == b'{"copies": 1}'
    resume.join()


def test_archive_larger_than_request_body_limit_round_trips(remote: Transport) -> None:
    content = os.urandom(LARGE_BYTES)
    name = TaskFiles(remote).store(content)
    downloaded = io.BytesIO()
    TaskFiles(remote).get(name, len(content), downloaded)
    assert downloaded.read() == content
    assert remote.request(upload(len(content), must_not_send, name)) == b'{"copies": 1}'
    for _ in range(USER_TRANSFERS_MAX + 1):  # Abandoned downloads must not count toward the limit.
        remote.open(HttpRequest("GET", f"/v1/files/{name}")).close()


@pytest.mark.parametrize("node", [0, 1], ids=["leader", "worker"])
@pytest.mark.parametrize("way", ["https", "taskd.sock", "files.sock"])
def test_oversized_upload_is_rejected_before_body_is_sent(lab: Cluster, node: int, way: str) -> None:
    daemon = lab.daemons[node]
    transports = {
        "https": Transport(access=str(access_file_of(daemon))),
        "taskd.sock": Transport(str(daemon.socket)),
        "files.sock": Transport(files_socket(str(daemon.socket))),
    }
    with transports[way] as transport:
        for _ in range(2):  # The second request must not be mistaken for the body of the first.
            with pytest.raises(ApiError, match=r"files_max on \S+ is 200 MiB"):
                transport.request(upload(11 << 30, must_not_send))


def test_aborted_upload_is_cleaned_up(lab: Cluster, remote: Transport) -> None:
    def abort(connection: BinaryIO) -> None:
        connection.write(PART)
        eventually(lambda: partial_uploads(lab))
        raise KeyboardInterrupt

    for _ in range(2):  # Each upload takes more than half of the user's quota.
        with pytest.raises(KeyboardInterrupt):
            remote.request(upload(80 << 20, abort))
        eventually(lambda: not partial_uploads(lab))
        eventually(lambda: lab.head.ok("GET", "/v1/files")["bytes"] < 80 << 20)


def test_upload_fails_if_token_is_read_only_or_revoked_mid_upload(lab: Cluster, tmp_path: Path) -> None:
    tokens = TokenFile(lab.key.with_name("tokens.json"))
    lines = [line for line in access_file_of(lab.head).read_text().splitlines() if not line.startswith("token")]

    def connect(name: str, secret: str) -> Transport:
        access = tmp_path / name
        access.touch(0o600)
        access.write_text("\n".join([*lines, f'token = "{secret}"']))
        return Transport(access=str(access))

    def revoke_and_send(connection: BinaryIO) -> None:
        tokens.revoke("brief")
        connection.write(PART)

    reader = connect("reader", tokens.create("reader", "bob", "read-only", time.time(), 0.0))
    with reader, pytest.raises(ApiError, match="may only read"):
        reader.request(upload(len(PART), must_not_send))
    brief = connect("brief", tokens.create("brief", "bob", "user", time.time(), 0.0))
    with brief, pytest.raises(ApiError, match="revoked"):
        brief.request(upload(len(PART), revoke_and_send))
    eventually(lambda: not partial_uploads(lab))


def test_upload_fails_with_reason_when_leader_file_server_exits(lab: Cluster, remote: Transport) -> None:
    def reload_leader(connection: BinaryIO) -> None:
        connection.write(PART)
        lab.head.signal(signal.SIGHUP)

    with pytest.raises(ApiError, match="no files can be sent to or from head"):
        remote.request(upload(LARGE_BYTES, reload_leader))
    TaskFiles(remote).store(b"the next file server removes the partial file")
    assert not partial_uploads(lab)


def test_large_input_and_result_round_trip(lab: Cluster, remote: Transport, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.client.files.archives.PRECHECK_BYTES_MIN", LARGE_BYTES)
    content = os.urandom(LARGE_BYTES)
    with Client(access=access_file_of(lab.daemons[1])) as client:
        task = client.submit_command("cat > copy", input=content, fetch=["copy"])
        task.result()
    archive = remote.request(HttpRequest("GET", f"/v1/tasks/{task.id}/files"))
    assert content in archive


@pytest.mark.parametrize("option", ["--send", "--input"])
def test_cli_rejects_huge_file_without_reading_it(
    lab: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str
) -> None:
    video = tmp_path / "video"
    video.touch()
    os.truncate(video, 1 << 40)  # Reading this sparse file would exceed the test timeout.
    assert taskd(["submit", "--access", str(access_file_of(lab.daemons[1])), option, str(video), "--", "true"]) != 0
    assert "these files total 1048576 MiB. [node] files_max" in capsys.readouterr().err
