"""A local user attaches file descriptors whose last close blocks. The daemon must never be the one that blocks."""

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from taskd.util.system import paths
from tests.support.cluster import Cluster, Daemon, UnixConnection, eventually
from tests.support.file_server_pid import find_file_server_pid

SPLICE = "import os, socket, sys; ends = socket.socketpair(); os.splice(ends[0].fileno(), int(sys.argv[1]), 1)"


def lingering_socket(stack: ExitStack) -> int:
    """Return a socket whose last close blocks for an hour."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    full = socket.create_connection(listener.getsockname())
    stack.enter_context(listener.accept()[0])
    full.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            full.send(bytes(1 << 16))
    full.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3600))
    return full.detach()


def locked_pipe(stack: ExitStack) -> int:
    """Return a pipe whose last close waits uninterruptibly for a lock."""
    read_end, write_end = os.pipe()
    stack.callback(os.close, write_end)
    holder = stack.enter_context(subprocess.Popen([sys.executable, "-c", SPLICE, str(write_end)], pass_fds=[write_end]))
    stack.callback(holder.kill)
    eventually(lambda: Path(f"/proc/{holder.pid}/syscall").read_text().split()[3:4] == [hex(write_end)])
    return read_end


def send_with_request(connection: socket.socket, descriptor: int) -> None:
    socket.send_fds(connection, [b"GET"], [descriptor])


def send_out_of_band(connection: socket.socket, descriptor: int) -> None:
    try:
        connection.sendmsg(
            [b"G"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", descriptor))], socket.MSG_OOB
        )
    except OSError:  # This kernel does not support MSG_OOB on Unix sockets.
        send_with_request(connection, descriptor)
    connection.send(b"ET")


def send_after_another(connection: socket.socket, descriptor: int) -> None:
    """Send the descriptor after another one, so that it is still unread when the connection closes."""
    socket.send_fds(connection, [b"G"], [0])
    socket.send_fds(connection, [b"ET"], [descriptor])


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("descriptors"))) as cluster:
        yield cluster.add("head", "scheduler", env={"TASKD_NETWORK_MDNS": "false"}).start()


def is_responding(path: Path) -> bool:
    with contextlib.closing(UnixConnection(path, 20)) as connection:
        connection.request("GET", "/v1/files/none")
        return connection.getresponse().status == 404


@pytest.mark.parametrize("send", [send_with_request, send_out_of_band, send_after_another])
@pytest.mark.parametrize("make", [lingering_socket, locked_pipe])
@pytest.mark.parametrize("target", ["api", "files"])
def test_client_passing_file_descriptor_that_blocks_on_close_does_not_hang_server(
    daemon: Daemon, target: str, make: Callable[[ExitStack], int], send: Callable[[socket.socket, int], None]
) -> None:
    path = daemon.socket if target == "api" else Path(paths.files_socket(str(daemon.socket)))
    assert is_responding(path)
    assert daemon.process is not None
    pid = daemon.process.pid if target == "api" else find_file_server_pid(daemon)
    with ExitStack() as stack:
        descriptor = make(stack)
        connection = stack.enter_context(socket.socket(socket.AF_UNIX))
        os.kill(pid, signal.SIGSTOP)  # Our copy is closed before the server reads.
        try:
            connection.connect(str(path))
            send(connection, descriptor)
            os.close(descriptor)
        finally:
            os.kill(pid, signal.SIGCONT)
        connection.settimeout(20)
        with contextlib.suppress(ConnectionResetError):
            assert connection.recv(1) == b""
        assert is_responding(path)
    assert f"user {os.geteuid()}, process {os.getpid()}, has sent file descriptors" in daemon.log.read_text()
