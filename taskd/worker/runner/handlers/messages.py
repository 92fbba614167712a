"""Messages between the pool and a handler process. Both run the same code, so the protocol is unversioned.

The pool sends over two sockets. The *stream* carries length-prefixed msgpack frames: Setup, then lists of Call. EOF
means "finish your calls, then exit". On the *control* socket, each packet is one message, which is handled even while a
call is running.

The process sends frames through two pipes (worker/runner/channels.py). The *results* pipe carries Ready, then lists of
Done. The *notices* pipe carries everything else. Unsent results are kept in shared memory (shared_memory.py).

A process's calls are numbered from 1 and start in that order.
"""

import msgspec
from msgspec import Struct

from taskd.client.handler.declaration import Current, LoadFailure
from taskd.core.tasks.spec import ArrayTask
from taskd.protocol.messages import AttemptKey, AttemptProgress, HandlerInfo, id_text
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

FRAME_FILES_MAX = 32  # Descriptors per list of calls.
PACKET_BYTES_MAX = 4096  # Size limit of one message on the control socket.
TEXT_CHARS_MAX = 2000  # per record or line in the worker's log


class Setup(Struct, array_like=True, frozen=True):
    """The first message to a process: what to load, from where, and when to request replacement."""

    modules: tuple[str, ...]
    path: tuple[str, ...]
    skipped: tuple[str, ...]  # Loading steps that crashed earlier processes or took too long.
    calls_max: int
    memory_bytes_max: int  # 0: no limit
    start_share_max: float  # `calls_max` applies only once startup is at most this fraction of the process's lifetime.
    is_concurrent: bool = False  # The process runs its calls concurrently (concurrent_process.py).


class Ready(Struct, array_like=True, frozen=True):
    """The first message from a process: its handlers, load errors and PID."""

    handlers: tuple[HandlerInfo, ...]
    problems: tuple[LoadFailure, ...]
    pid: int
    has_failed_steps: bool = False  # whether any of the problems is a failed loading step


class Call(Struct, array_like=True, frozen=True, gc=False):
    """A request to run a handler."""

    number: int
    type: str
    params: bytes
    key: AttemptKey
    env: dict[str, str]
    cwd: str
    secrets: dict[str, str]
    array_task: ArrayTask | None = None
    many: bool = False  # `params` is a list with the params of several calls.
    memory_bytes: int = 0  # memory limit; 0 for none
    labels: dict[str, str] = {}
    has_inputs_descriptor: bool = False  # The frame's next descriptor is the file that TASKD_INPUTS refers to in `env`.
    idempotency_key: bytes = b""  # empty if it is the task's ID

    def current(self) -> Current:
        """Return the information about this call that is exposed to the handler."""
        index, item = (self.array_task.index, self.array_task.item) if self.array_task is not None else (None, "")
        inputs_file = self.env.get(INPUTS_VARIABLE, "")
        task_id = self.key.task_text
        work_id = id_text(self.idempotency_key) if self.idempotency_key else task_id
        return Current(
            task_id, self.key.number, self.key.fence, index, item, inputs_file, self.type, self.labels, work_id
        )


class Done(Struct, array_like=True, frozen=True, gc=False):
    """A finished call. `outcome` is an Outcome, and `report` is a msgpack-encoded Report."""

    number: int
    outcome: int
    started_utc: float
    ended_utc: float
    report: bytes
    # A shared process wants no more calls. A separate notice could arrive after the next call has been sent.
    must_exit: bool = False


class Control(Struct, array_like=True, frozen=True, tag=str.lower):
    """A message on the control socket, or a notice."""


class RecallCalls(Control, frozen=True):
    """Asks the process to return all unstarted calls up to number `last`, including those still in transit."""

    last: int


class Terminate(Control, frozen=True):
    """Asks the process to stop a call, or to drop it if it has not started.

    The call's child processes get SIGTERM first. A running async call is then cancelled; any other running call gets an
    exception. The process then exits.
    """

    number: int
    grace_s: float = 0.0  # time until the pool kills the process


class CallsReturned(Control, frozen=True):
    """The process has not started the calls from `first` to `last`, and never will.

    Sent in response to RecallCalls, and to Terminate for an unstarted call.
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
    def sanitized_progress(self) -> AttemptProgress:
        """Only the fraction and text of the progress.

        The process is not trusted with the other fields: by reporting a phase, it could suspend its time limit.
        """
        return AttemptProgress(self.progress.fraction, self.progress.text)


class Logged(Control, frozen=True):
    """A record for the worker's log.

    `task_id` and `handler` are empty outside of calls. If `logger` is empty, the record is a failed call's error.
    """

    level: int
    logger: str
    text: str
    task_id: str
    handler: str


ToProcess = RecallCalls | Terminate
ToPool = CallsReturned | RecycleRequested | ProgressReported | Logged

encode = msgspec.msgpack.Encoder().encode
decode_setup = msgspec.msgpack.Decoder(Setup).decode
decode_ready = msgspec.msgpack.Decoder(Ready).decode
decode_calls = msgspec.msgpack.Decoder(list[Call]).decode
decode_done = msgspec.msgpack.Decoder(list[Done]).decode
decode_to_process: msgspec.msgpack.Decoder[ToProcess] = msgspec.msgpack.Decoder(ToProcess)
decode_to_pool: msgspec.msgpack.Decoder[ToPool] = msgspec.msgpack.Decoder(ToPool)
