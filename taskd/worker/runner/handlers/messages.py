"""The messages between the pool and a handler process. Both run the same code, so there are no versions.

The pool sends over two sockets. The *stream* carries frames of a four-byte length and msgpack: Setup, then lists of
Call. Its end means "finish your calls, then exit". On the *control* socket each packet is one message, which is
answered even while a call runs.

The process sends frames through two pipes (worker/runner/channels.py). The *results* are Ready, then lists of Done. The
*notices* are all other messages. Results that are not yet sent are in shared memory (shared_memory.py).

The calls of a process are numbered from 1, and start in that order.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from taskd.client.handler.declaration import Current, LoadProblem
from taskd.core.tasks.spec import Entry
from taskd.protocol.messages import AttemptKey, AttemptProgress, HandlerInfo
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

FRAME_FILES_MAX = 32  # How many open files come with one list of calls.
PACKET_BYTES_MAX = 4096  # Size limit of one message on the control socket.
TEXT_CHARS_MAX = 2000  # of one record or line in the worker's log


class Setup(Struct, array_like=True, frozen=True):
    """The first message to a process: what to load, from where, and when to ask for replacement."""

    modules: tuple[str, ...]
    path: tuple[str, ...]
    skipped: tuple[str, ...]  # Loading steps that crashed earlier processes or took too long.
    calls_max: int
    memory_bytes_max: int  # 0: no limit
    start_share_max: float  # `calls_max` applies only once the start-up took at most this share of the process's life.
    is_concurrent: bool = False  # True: the process makes all its calls at the same time (concurrent_process.py).


class Ready(Struct, array_like=True, frozen=True):
    """The first message from a process: its handlers, its loading errors and its process id."""

    handlers: tuple[HandlerInfo, ...]
    problems: tuple[LoadProblem, ...]
    pid: int
    has_failed_steps: bool = False  # whether one of the problems is a step of loading that has failed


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
    many: bool = False  # True: `params` is a list with the params of several calls.
    memory_bytes: int = 0  # The memory limit of the call. 0: no limit
    labels: dict[str, str] = {}
    brings_inputs: bool = False  # True: the next open file of this frame is the one that TASKD_INPUTS names in `env`.

    def current(self) -> Current:
        """The information about this call that the handler can read."""
        index, item = (self.entry.number, self.entry.item) if self.entry is not None else (None, "")
        inputs_file = self.env.get(INPUTS_VARIABLE, "")
        return Current(
            self.key.task_text, self.key.number, self.key.fence, index, item, inputs_file, self.type, self.labels
        )


class Done(Struct, array_like=True, frozen=True, gc=False):
    """How a call ended. `outcome` is an Outcome, `report` the msgpack of a Report."""

    number: int
    outcome: int
    started_utc: float
    ended_utc: float
    report: bytes
    # A shared process wants no more calls. A notice could arrive after the next call has taken the place of this one.
    must_leave: bool = False


class Control(Struct, array_like=True, frozen=True, tag=str.lower):
    """A message on the control socket, or a notice."""


class TakeBack(Control, frozen=True):
    """Return all calls up to number `last` that have not started, including calls that are still in transit."""

    last: int


class Terminate(Control, frozen=True):
    """End this call. If it has not started, drop it.

    A running async call is cancelled, any other running call gets an exception. The process exits afterwards.
    """

    number: int


class Taken(Control, frozen=True):
    """The process has not started the calls from `first` to `last`, and never will.

    This answers TakeBack, and Terminate for a call that has not started.
    """

    first: int
    last: int


class RecycleRequested(Control, frozen=True, tag="tired"):
    """The process asks to be replaced. This is urgent if it uses too much memory or is about to exit."""

    is_urgent: bool


class ProgressReported(Control, frozen=True, tag="advanced"):
    """The call with this fence reports progress."""

    fence: str
    progress: AttemptProgress

    @property
    def own_progress(self) -> AttemptProgress:
        """Only the fraction and the text of the progress.

        The process is not trusted with the other fields: by reporting a phase, it could suspend its time limit.
        """
        return AttemptProgress(self.progress.fraction, self.progress.text)


class Logged(Control, frozen=True):
    """A record for the worker's log. `task_id` and `handler` are empty outside of calls. Without a `logger`, the record
    is the error of a call that has failed."""

    level: int
    logger: str
    text: str
    task_id: str
    handler: str


ToProcess = TakeBack | Terminate
ToPool = Taken | RecycleRequested | ProgressReported | Logged

encode = msgspec.msgpack.Encoder().encode
decode_setup = msgspec.msgpack.Decoder(Setup).decode
decode_ready = msgspec.msgpack.Decoder(Ready).decode
decode_calls = msgspec.msgpack.Decoder(list[Call]).decode
decode_done = msgspec.msgpack.Decoder(list[Done]).decode
decode_to_process: msgspec.msgpack.Decoder[ToProcess] = msgspec.msgpack.Decoder(ToProcess)
decode_to_pool: msgspec.msgpack.Decoder[ToPool] = msgspec.msgpack.Decoder(ToPool)
