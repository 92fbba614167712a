"""A worker's channels to its processes, when a process does not read or a send fails."""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import termios

from taskd.util.ipc.asyncio_loop import AsyncioWatcher
from taskd.util.ipc.frames import FrameStream
from taskd.util.ipc.loop import FrameChannel
from taskd.worker.runner.channels import RequestSocket
from tests.support.stage import until


async def test_a_process_cannot_keep_descriptors_of_the_worker_in_flight() -> None:
    requests = RequestSocket()
    with socket.socket(fileno=requests.child_fd) as kept:
        requests.send(b"task", [os.open(os.devnull, os.O_RDONLY)])
        await asyncio.sleep(0)
        assert requests.has_unread_data
        requests.close()
        await until(lambda: not any(fcntl.ioctl(kept, termios.FIONREAD, bytes(4))))
        assert socket.recv_fds(kept, 100, 1)[:2] == (b"", [])


async def test_a_message_that_cannot_be_sent_ends_its_channel() -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        ended = asyncio.get_running_loop().create_future()
        channel = FrameChannel(AsyncioWatcher(), FrameStream(ours), print, ended.set_result)
        channel.send(b"start", [os.open(os.devnull, os.O_RDONLY) for _ in range(254)])  # One over the Linux limit.
        assert (await ended).startswith("cannot send a message")
        assert theirs.recv(1) == b""
