"""The process that makes one owner's HTTP calls as the task user, and its messages.

It reads requests from a socket, responds through a pipe, and exits when the worker closes the socket.
"""

import asyncio
import socket

import msgspec
from msgspec import Struct

from taskd.core.tasks.spec import TaskSpec
from taskd.protocol.messages import AttemptKey
from taskd.util.ipc.asyncio_loop import AsyncioWatcher
from taskd.util.ipc.frames import FrameStream, encode_frame, write_all
from taskd.util.ipc.loop import FrameChannel
from taskd.util.system import event_loop, linux
from taskd.worker.runner.http import CallResult, DirectCalls, unexpected_failure

RESPONSES_FD = 3
REQUESTS_FD = 4


class StartCall(Struct, frozen=True, tag=True):
    """Requests an attempt's call. The response carries the same number."""

    number: int
    key: AttemptKey
    spec: TaskSpec


class CancelCall(Struct, frozen=True, tag=True):
    """Closes a call's connection. There is no response to this message."""

    number: int


class CallFinished(Struct, frozen=True):
    """The response to StartCall."""

    number: int
    result: CallResult


_decode = msgspec.msgpack.Decoder(StartCall | CancelCall).decode


def main(_arguments: list[str]) -> None:
    linux.prctl(linux.PR_SET_DUMPABLE, 0)  # Other tasks of this user must not read secrets from our memory.
    event_loop.run(_serve(socket.socket(fileno=REQUESTS_FD)))


async def _serve(worker: socket.socket) -> None:
    """Start and cancel calls as the worker requests, until it closes the socket."""
    calls = DirectCalls()
    running: dict[int, asyncio.Task[None]] = {}
    is_closed = asyncio.Event()

    async def call_and_respond(start: StartCall) -> None:
        try:
            response = CallFinished(start.number, await calls.call(start.key, start.spec))
        except Exception as error:  # The exception becomes the task's error.
            response = CallFinished(start.number, unexpected_failure(error))
        running.pop(start.number, None)
        write_all(RESPONSES_FD, encode_frame(msgspec.msgpack.encode(response)))

    def on_frames(frames: list[bytes]) -> None:
        for message in map(_decode, frames):
            if isinstance(message, StartCall):
                running[message.number] = group.create_task(call_and_respond(message))
            elif message.number in running:
                running.pop(message.number).cancel()

    await calls.open()
    async with asyncio.TaskGroup() as group:
        FrameChannel(AsyncioWatcher(), FrameStream(worker), on_frames, lambda _reason: is_closed.set())
        await is_closed.wait()
        for task in running.values():
            task.cancel()
    await calls.close()
