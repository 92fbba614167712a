"""A worker's channels to its processes, when a process does not read or a send fails."""

import asyncio
import fcntl
import os
import socket
import termios

from taskd.util.ipc.asyncio_loop import AsyncioWatcher
from taskd.util.ipc.frames import FrameStream
from taskd.util.ipc.loop import FrameChannel
from taskd.worker.runner.channels import RequestSocket
from tests.support.runner_harness import until


async def test_closing_socket_discards_file_descriptors_that_child_has_not_received() -> None:
    requests = RequestSocket()
    with socket.socket(fileno=requests.child_fd) as peer:
        requests.send(b"task", [os.open(os.devnull, os.O_RDONLY)])
        await asyncio.sleep(0)
        assert requests.has_unread_data
        requests.close()
        await until(lambda: not any(fcntl.ioctl(peer, termios.FIONREAD, bytes(4))))
        assert socket.recv_fds(peer, 100, 1)[:2] == (b"", [])


async def test_send_failure_closes_channel() -> None:
    local_end, remote_end = socket.socketpair()
    with remote_end:
        closed = asyncio.get_running_loop().create_future()
        channel = FrameChannel(AsyncioWatcher(), FrameStream(local_end), print, closed.set_result)
        channel.send(b"start", [os.open(os.devnull, os.O_RDONLY) for _ in range(254)])  # One over the Linux limit.
        assert (await closed).startswith("cannot send a message")
        assert remote_end.recv(1) == b""
