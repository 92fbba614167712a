"""What the pool and a handler process say to each other. Both run the same code, so there are no versions.

Two sockets join them. On the *stream*, frames of a four-byte length and msgpack go down as Setup, then lists of Call,
and come up as Ready, then lists of Done; the pool's end of file means "finish what you have, then leave". On the
*control* socket each packet is one message, and is answered even while a call runs. What a process has done and not yet
said is in memory that both share (shared_memory.py).

Calls are numbered from 1 as they are sent to a process, and begun in that order.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from taskd.core.tasks.spec import Entry
from taskd.handler import Current
from taskd.protocol.messages import AttemptKey, AttemptProgress, HandlerInfo
from taskd.supervisor.task_files import INPUTS_VARIABLE

PACKET_BYTES_MAX = 4096  # Of the control socket.


class Setup(Struct, array_like=True, frozen=True):
    """The first word to a process: what to load, from where, and when it is worn out."""

    modules: tuple[str, ...]
    path: tuple[str, ...]
    skipped: tuple[str, ...]  # Steps of loading that took earlier processes down.
    calls_max: int
    memory_bytes_max: int  # 0: no limit
    start_share_max: float  # It is not replaced for its calls while starting took more than this share of its life.


class Ready(Struct, array_like=True, frozen=True):
    """The first word of a process: what it can run, and what could not be loaded, in words, and its id."""

    handlers: tuple[HandlerInfo, ...]
    problems: tuple[str, ...]
    pid: int


class Call(Struct, array_like=True, frozen=True, gc=False):
    """One call to make."""

    number: int
    type: str
    params: bytes
    key: AttemptKey
    env: dict[str, str]
    cwd: str
    secrets: dict[str, str]
    entry: Entry | None = None
    many: bool = False  # `params` are a list of those of several calls.
    memory_bytes: int = 0  # its limit. 0: none

    def current(self) -> Current:
        """What the handler may know of it."""
        index, item = (self.entry.number, self.entry.item) if self.entry is not None else (None, "")
        inputs_file = self.env.get(INPUTS_VARIABLE, "")
        return Current(self.key.task_text, self.key.number, self.key.fence, index, item, inputs_file)


class Done(Struct, array_like=True, frozen=True, gc=False):
    """How a call ended. `outcome` is an Outcome, `report` the msgpack of a Report."""

    number: int
    outcome: int
    started_s: float
    ended_s: float
    report: bytes


class Control(Struct, array_like=True, frozen=True, tag=str.lower):
    """A message on the control socket."""


class TakeBack(Control, frozen=True):
    """Give back every call up to number `last` that has not begun, also those that are still on their way."""

    last: int


class Terminate(Control, frozen=True):
    """End this call if it runs: an async one is cancelled, any other gets an exception. The process ends afterwards.
    If the call has not begun, drop it."""

    number: int


class Taken(Control, frozen=True):
    """The answer to TakeBack, and to Terminate for a call that has not begun: from `first` to `last` no call has begun,
    or ever will here."""

    first: int
    last: int


class Tired(Control, frozen=True):
    """The process is worn out: replace it; at once if it takes too much memory or is about to end."""

    is_urgent: bool


class Advanced(Control, frozen=True):
    """The call with this fence reports progress."""

    fence: str
    progress: AttemptProgress


ToProcess = TakeBack | Terminate
ToPool = Taken | Tired | Advanced

encode = msgspec.msgpack.Encoder().encode
decode_setup = msgspec.msgpack.Decoder(Setup).decode
decode_ready = msgspec.msgpack.Decoder(Ready).decode
decode_calls = msgspec.msgpack.Decoder(list[Call]).decode
decode_done = msgspec.msgpack.Decoder(list[Done]).decode
decode_to_process: msgspec.msgpack.Decoder[TakeBack | Terminate] = msgspec.msgpack.Decoder(ToProcess)
decode_to_pool: msgspec.msgpack.Decoder[Taken | Tired | Advanced] = msgspec.msgpack.Decoder(ToPool)
