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
from taskd.worker.runner.http import NO_RESPONSE
from taskd.worker.runner.http_client import DirectCalls
from taskd.worker.runner.http_response import CallResult, unexpected_failure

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


class HalfCloseCall(Struct, frozen=True, tag=True):
    """Closes the sending side of a call's connection. If that is impossible, the call finishes at once."""

    number: int


class PingProcess(Struct, frozen=True, tag=True):
    """Has no effect. That the process reads it shows that it is not hung."""


class ReadyForCalls(Struct, frozen=True, tag=True):
    """The first response. No request is sent before it, so a process that dies without it has made no call."""


class CallFinished(Struct, frozen=True, tag=True):
    """The response to StartCall."""

    number: int
    result: CallResult


_decode = msgspec.msgpack.Decoder(StartCall | CancelCall | HalfCloseCall | PingProcess).decode


def main(_arguments: list[str]) -> None:
    linux.prctl(linux.PR_SET_DUMPABLE, 0)  # Other tasks of this user must not read secrets from our memory.
    event_loop.run(_serve(socket.socket(fileno=REQUESTS_FD)))


async def _serve(worker: socket.socket) -> None:
    """Start and cancel calls as the worker requests, until it closes the socket."""
    calls = DirectCalls()
    running: dict[int, tuple[AttemptKey, asyncio.Task[None]]] = {}
    is_closed = asyncio.Event()

    async def call_and_respond(start: StartCall) -> None:
        try:
            response = CallFinished(start.number, await calls.call(start.key, start.spec))
        except Exception as error:  # The exception becomes the task's error.
            response = CallFinished(start.number, unexpected_failure(error))
        running.pop(start.number, None)
        _respond(response)

    def on_frames(frames: list[bytes]) -> None:
        for message in map(_decode, frames):
            if isinstance(message, StartCall):
                running[message.number] = message.key, group.create_task(call_and_respond(message))
            elif not isinstance(message, PingProcess) and message.number in running:
                key, task = running[message.number]
                if isinstance(message, HalfCloseCall):
                    if calls.half_close(key):
                        continue
                    _respond(CallFinished(message.number, CallResult(error=NO_RESPONSE)))
                del running[message.number]
                task.cancel()

    await calls.open()
    async with asyncio.TaskGroup() as group:
        FrameChannel(AsyncioWatcher(), FrameStream(worker), on_frames, lambda _reason: is_closed.set())
        _respond(ReadyForCalls())
        await is_closed.wait()
        for _key, task in running.values():
            task.cancel()
    await calls.close()


def _respond(response: ReadyForCalls | CallFinished) -> None:
    write_all(RESPONSES_FD, encode_frame(msgspec.msgpack.encode(response)))
