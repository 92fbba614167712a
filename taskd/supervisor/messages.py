"""What a worker and its supervisor say to each other, on a Unix stream socket: frames of a length and msgpack.

The worker begins with Connect and gets Welcome. After an upgrade an old supervisor serves a newer worker, so messages
are only extended at their end, by fields with a default. Both sides ignore fields and messages that they do not know.
"""

from __future__ import annotations

from typing import TypeVar, get_args

import msgspec
from msgspec import Struct

Kind = TypeVar("Kind")


class SupervisorValue(Struct, array_like=True, frozen=True, gc=False):
    """A value inside messages."""


class SupervisorMessage(Struct, array_like=True, frozen=True, gc=False, tag=str.lower):
    """The base class of all messages."""


class ProcessLimits(SupervisorValue, frozen=True):
    """What a task may use. None: no limit."""

    memory_bytes: int | None = None
    cpus: float | None = None
    processes: int | None = None


class CommandLine(SupervisorValue, frozen=True):
    """What a starter runs. The supervisor does not read it, because it contains secrets."""

    argv: tuple[str, ...]
    environment: dict[str, str]  # added to that of Connect
    cwd: str = ""  # relative to the private directory, where the command starts by default
    # Where the user stood who submitted the task: a path, and the inode number of the directory there. The command
    # starts there if this machine has the same directory.
    submit_dir: tuple[str, int] | None = None
    has_input: bool = False  # The slot has a file `stdin`.
    has_secret_path: bool = False  # PATH must not be in an error message.


# -- From the worker ---------------------------------------------------------------------------------------------------


class Connect(SupervisorMessage, frozen=True):
    """The first message: which worker this is, and what holds for all of its tasks."""

    version: str
    worker: str  # its store id, 32 hexadecimal digits
    environment: dict[str, str]  # of every task, before its own variables
    user: str = ""  # the user whom the worker expects tasks to run as. Empty: any
    has_memory_rlimit: bool = True
    cpus_are_shared: bool = False
    processes_max: int = 16_384  # of all tasks of a user together
    nice: int = 0


class LendSlot(SupervisorMessage, frozen=True):
    """Lends a directory for the streams of one attempt after the other. The open directory comes next to this message.
    Starters open `stdout`, `stderr` and perhaps `stdin` in it, as the user of the task."""

    number: int


class StartProcess(SupervisorMessage, frozen=True):
    """Start a process in a session of its own."""

    name: str  # The fencing token of an attempt, or the mark of a handler process.
    slot: int  # -1: its streams and up to six other files come next to this message, in this order.
    command: bytes  # msgpack of a CommandLine
    note: bytes = b""  # What the next worker has to know about it. Without secrets.
    limits: ProcessLimits | None = None
    user: str = ""  # Who submitted it, if it is to run as that user. Empty: the task user.
    descriptors: int = 0  # open files next to this message


class SendSignal(SupervisorMessage, frozen=True):
    """Send a signal to the process group of these attempts, or (`is_for_all`) to everything that they started."""

    names: tuple[str, ...]
    number: int
    is_for_all: bool = False


class Forget(SupervisorMessage, frozen=True):
    """The worker has written down how these attempts ended. The supervisor forgets them."""

    names: tuple[str, ...]


class Leave(SupervisorMessage, frozen=True):
    """Exit if nothing runs. A newer supervisor takes over, or the worker has stopped."""


class Probe(SupervisorMessage, frozen=True):
    """Asks for an Alive."""


# -- From the supervisor -----------------------------------------------------------------------------------------------


class HeldProcess(SupervisorValue, frozen=True):
    """An attempt that runs, or whose end was not taken yet."""

    name: str
    note: bytes
    slot: int
    started_s: float


class Welcome(SupervisorMessage, frozen=True):
    """The answer to Connect. The ends of held attempts that have ended follow as usual."""

    version: str
    pid: int
    user: str  # whom tasks run as
    no_groups_because: str = ""  # why there are no control groups. Empty: there are
    held: tuple[HeldProcess, ...] = ()
    killed: int = 0  # processes of an earlier supervisor that were ended
    submitters: str = ""  # the group whose members' tasks run as themselves. Empty: nobody's do


class Declined(SupervisorMessage, frozen=True):
    """The answer of a supervisor that cannot serve. It closes the connection."""

    reason: str


class ProcessBegan(SupervisorValue, frozen=True):
    """An attempt runs, or reports progress. Only for those that run for longer than a moment."""

    name: str
    started_s: float
    progress: tuple[float | None, str] | None = None


class ProcessEnded(SupervisorValue, frozen=True):
    """An attempt has ended with everything that it started. Sent to each new worker until it says Forget."""

    name: str
    outcome: int  # an Outcome
    started_s: float  # 0: it never began
    ended_s: float
    report: bytes  # msgpack of a Report without the output


class News(SupervisorMessage, frozen=True):
    """What happened."""

    began: tuple[ProcessBegan, ...] = ()
    ended: tuple[ProcessEnded, ...] = ()


class Alive(SupervisorMessage, frozen=True):
    """Answers a Probe."""


FromWorker = Connect | LendSlot | StartProcess | SendSignal | Forget | Leave | Probe
FromSupervisor = Welcome | Declined | News | Alive

encode = msgspec.msgpack.Encoder().encode
FROM_WORKER: msgspec.msgpack.Decoder[FromWorker] = msgspec.msgpack.Decoder(FromWorker)
FROM_SUPERVISOR: msgspec.msgpack.Decoder[FromSupervisor] = msgspec.msgpack.Decoder(FromSupervisor)
_TAGS = {each.__name__.lower() for each in get_args(FromWorker | FromSupervisor)}


def decode(decoder: msgspec.msgpack.Decoder[Kind], frame: bytes) -> Kind | None:
    """None for a message of a newer version. Raises msgspec.DecodeError."""
    try:
        return decoder.decode(frame)
    except msgspec.ValidationError:
        content = msgspec.msgpack.decode(frame)
        if isinstance(content, list) and content and content[0] not in _TAGS:
            return None
        raise
