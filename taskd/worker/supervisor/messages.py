"""The messages between a worker and its supervisor: msgpack in frames, on a Unix stream socket.

The worker sends Connect, gets Welcome, and sends Configure.

After an upgrade, the old supervisor still has the tasks that were running. If it has another PROTOCOL, the worker
starts nothing there, and replaces it when those tasks have ended. So Configure, StartProcess and CommandLine can change
freely, together with PROTOCOL. All other messages are only extended at their end, by fields with a default, and both
sides ignore fields and messages that they do not know.
"""

from __future__ import annotations

from typing import Literal, TypeVar, get_args

import msgspec
from msgspec import Struct

from taskd.core.tasks.spec import SubmitDir
from taskd.files.directory_query import DirectoryState, FileQuery, LastUse, StateQuery, UseQuery
from taskd.files.eviction import DiskState, StoredItem
from taskd.files.left_files import NO_USAGE, DiskUsage
from taskd.files.staging import FileTransfer
from taskd.protocol.messages import AttemptProgress, CopyStatus, SignalTarget
from taskd.util.formats.problem import Problem

PROTOCOL = 20
LISTING_S_MAX = 30.0  # see ListStored
UMASK_DEFAULT = 0o022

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


class CacheKey(SupervisorValue, frozen=True):
    """Names a directory that the tasks of one owner share: see cache.py."""

    kind: Literal["data", "environment", "downloads"]
    name: str = ""


class CommandLine(SupervisorValue, frozen=True):
    """What a shim runs. The supervisor does not decode it, because a user wrote it and it contains secrets."""

    argv: tuple[str, ...]
    environment: dict[str, str]  # added to `Connect.environment`
    cwd: str = ""  # relative to the private directory, where the command starts by default
    submit_dir: SubmitDir | None = None  # The command starts there if it runs as its submitter.
    runs_as_submitter: bool = False
    needs_home: bool = False
    has_inputs: bool = False  # An open file has the results of earlier tasks. The process gets a copy as TASKD_INPUTS.
    has_secret_path: bool = False  # PATH must not be in an error message.
    umask: int = UMASK_DEFAULT
    input: bytes = b""  # standard input, unless it comes with `files`
    files: FileTransfer | None = None
    has_terminal: bool = False
    has_port: bool = False
    software: str = ""  # the directory of the environment that comes first in PATH
    is_slurm_job: bool = False  # As in Slurm, all its processes get TERM at once.


class ReadRequest(SupervisorValue, frozen=True):
    """What a shim reads, in place of a CommandLine. `socket` and `key` are as in EnterProcess."""

    query: FileQuery
    socket: str
    key: str


# -- From the worker ---------------------------------------------------------------------------------------------------


class Connect(SupervisorMessage, frozen=True):
    """The first message: which worker this is. Supervisors of all versions can read it."""

    version: str
    worker: str  # its store id, 32 hexadecimal digits
    environment: dict[str, str]  # the base environment of every task; a task's own variables are added
    user: str = ""  # the user that the worker expects to run tasks. Empty: any


class Configure(SupervisorMessage, frozen=True):
    """The worker's settings for all processes that start from now on."""

    cpus_are_shared: bool = False  # A task may use processors that others leave idle.
    processes_max: int = 16_384  # limit for the processes of all tasks of one user
    nice: int = 0
    # Size limit for each output stream of a command. Beyond it, the oldest output is dropped.
    output_bytes_max: int = 1 << 30
    data_bytes_max: int = 10 << 30  # limit for the unpacked data of all owners
    gpus: tuple[str, ...] | None = None  # the GPUs that the settings name; None: all that are found
    scheduler_directory: str = ""  # where a scheduler on this machine has its state, if there is one: see disk_guard.py


class StartProcess(SupervisorMessage, frozen=True):
    """Start a process. The first two open files that come with this message are stdout and stderr. A process that
    is not a command inherits the next ones, up to six, as descriptors 3, 4 and so on. The last files belong to the
    FileTransfer, followed by that of `CommandLine.has_inputs`. One more follows them: see start_ticket.py."""

    name: str  # the fencing token of an attempt, or a unique name for a process of handlers or functions
    command: bytes  # msgpack of a CommandLine, or of a ReadRequest
    descriptors: int = 0  # how many open files come with this message, without the ticket
    # True for an attempt of a command: it outlives the worker, and its output goes through pipes. Other processes
    # are killed when the worker disconnects.
    is_command: bool = False
    note: bytes = b""  # data about the process that the worker needs after a restart; contains no secrets
    limits: ProcessLimits | None = None
    user: str = ""  # the submitter, if the process is to run as that user. Empty: the task user
    owner: str = ""
    origin: str = ""  # Empty for handlers and calls of services, which never run as a user of the pool.
    timeout_s: float = 0.0  # from the start until the command has exited. 0: no limit
    grace_s: float = 0.0  # time between TERM and KILL: after the timeout, and for processes that outlive the first
    # The directories of the cache that the process needs, each with the sizes in bytes of the archives that will be
    # unpacked there. Only data has such sizes.
    cached: dict[CacheKey, dict[str, int]] = {}
    stored: int = 0  # for a process that is not a command: how many of its open files are only for its shim
    # For a process that is not a command: the positions of the open files that it must not share with the worker. It
    # gets a pipe in place of each, and the shim copies from that pipe to the file.
    piped: tuple[int, ...] = ()
    returns_files: bool = False
    # The fencing token of the attempt whose private directory the process uses. For a new directory, this is `name`.
    # Empty: the process gets a directory that is never kept.
    directory: str = ""
    chain: str = ""  # for a command with `resume`: `ResumePlan.chain`, after which its directory is named
    term_delay_s: float = 0.0  # see TaskSpec
    task: str = ""  # for a command: the id of its task, as users type it
    is_exec: bool = False  # a command of `taskd exec`, which also starts on a full disk
    is_fallback: bool = False  # see ResumePlan

    @property
    def reuses_directory(self) -> bool:
        """Whether the process uses the private directory of an earlier attempt instead of a new one."""
        return self.directory not in ("", self.name)

    @property
    def is_guest(self) -> bool:
        """Whether the process uses an earlier attempt's directory without taking it over, as `taskd exec` does."""
        return self.reuses_directory and not self.chain

    def owns_directory(self, *, has_resumed: bool) -> bool:
        """Whether the directory belongs to this process, and so may be removed when the process ends.

        A new directory always does. That of an earlier attempt does only once the command has resumed in it.
        """
        return has_resumed or not self.reuses_directory

    @property
    def is_reader(self) -> bool:
        """Whether the shim only reads the directory: see shim/reader.py. Its one open file is for the answer."""
        return self.reuses_directory and not self.is_command


class TerminateProcess(SupervisorMessage, frozen=True):
    """Send TERM to a process and its descendants."""

    name: str


class KillProcess(SupervisorMessage, frozen=True):
    """Kill a process and its descendants. A command's files are still delivered, unless `drops_files_because` gives a
    reason for users."""

    name: str
    drops_files_because: str = ""


class SignalProcess(SupervisorMessage, frozen=True):
    """Send a user's signal to processes of a command."""

    name: str
    number: int
    target: SignalTarget


class EnterProcess(SupervisorMessage, frozen=True):
    """Connect the shim of a command to a stream, at the file process with this socket. `key`: see files/keys.py."""

    name: str
    stream: str
    socket: str
    key: str


class CheckMemory(SupervisorMessage, frozen=True):
    """Kill a process and its descendants, with the outcome `oom`, if together they now use more memory than the limit.
    This message is for handler processes, whose limit changes from call to call."""

    name: str
    limit_bytes: int


class Forget(SupervisorMessage, frozen=True):
    """The ends of these attempts are in the worker's journal, so the supervisor can forget them."""

    names: tuple[str, ...]


class QueryGpus(SupervisorMessage, frozen=True):
    """Asks for GpusChecked. Each call of nvidia-smi is killed after `time_max_s`."""

    time_max_s: float


class Leave(SupervisorMessage, frozen=True):
    """Exit if nothing runs. A newer supervisor takes over, or the worker has stopped."""


class Probe(SupervisorMessage, frozen=True):
    """Asks for an Alive."""


class CheckMachine(SupervisorMessage, frozen=True):
    """Asks for a MachineChecked. `margin`: see machine_check.py."""

    margin: int


class CheckDirectories(SupervisorMessage, frozen=True):
    """Asks for a DirectoriesChecked with the same `call`."""

    call: int
    query: StateQuery


class FindUses(SupervisorMessage, frozen=True):
    """Asks for a UsesFound with the same `call`."""

    call: int
    query: UseQuery


class DataParts(Struct, array_like=True, frozen=True):
    """Archives of one owner's data, by their names."""

    owner: str
    origin: str
    names: tuple[str, ...]


class FindParts(SupervisorMessage, frozen=True):
    """Asks for a PartsFound with the same `call`."""

    call: int
    parts: DataParts


class TaskNeeds(SupervisorValue, frozen=True):
    """What an attempt that is assigned to the worker will use."""

    owner: str
    origin: str
    directory: str  # a fencing token or a chain, as in StartProcess; may be empty
    cached: tuple[CacheKey, ...]


class ListStored(SupervisorMessage, frozen=True):
    """Asks for a StoredListed with the same `call`, in which `needs` count as in use.

    The answer waits for removals and measurements that have begun. None comes if they take more than LISTING_S_MAX.
    """

    call: int
    needs: list[TaskNeeds]


class RemoveStored(SupervisorMessage, frozen=True):
    """These items of one disk are evicted. The supervisor removes its own, unless they were used since the listing."""

    device: int
    items: list[StoredItem]


class RoomMade(SupervisorMessage, frozen=True):
    """Answers RoomWanted."""

    call: int
    removable: DiskUsage  # what the worker could still delete from that disk, without the last rank


# -- From the supervisor -----------------------------------------------------------------------------------------------


class HeldProcess(SupervisorValue, frozen=True):
    """An attempt that is running, or whose end is not yet in a worker's journal."""

    name: str
    note: bytes
    started_utc: float


class Welcome(SupervisorMessage, frozen=True):
    """The answer to Connect. The ends of held attempts that have ended follow as usual."""

    version: str
    pid: int
    user: str  # the user that runs tasks
    no_groups_because: str = ""  # Why control groups cannot be used. Empty if they can.
    held: tuple[HeldProcess, ...] = ()
    killed: int = 0  # processes of an earlier supervisor that were ended
    submitters: str = ""  # the group whose members' tasks run as their submitters. Empty: none
    protocol: int = 0
    code_directory: str = ""  # the package or the executable. Tells two installations of one version apart.


class Declined(SupervisorMessage, frozen=True):
    """The answer of a supervisor that cannot serve this worker."""

    reason: str
    is_temporary: bool = False  # The worker should connect again in a moment.


class ProcessBegan(SupervisorValue, frozen=True):
    """An attempt runs, or reports progress. Not sent for attempts that end within a moment."""

    name: str
    started_utc: float
    progress: AttemptProgress | None = None
    copies: CopyStatus | None = None
    memory_bytes: int = 0  # see AttemptStarted


class ProcessEnded(SupervisorValue, frozen=True):
    """A process and all its descendants have ended. For a command, this is sent again to each new worker until a worker
    sends Forget."""

    name: str
    outcome: int  # an Outcome
    started_utc: float  # 0: it never started
    ended_utc: float
    report: bytes  # msgpack of a Report without the output


class News(SupervisorMessage, frozen=True):
    """Processes that have started, reported progress or ended."""

    began: tuple[ProcessBegan, ...] = ()
    ended: tuple[ProcessEnded, ...] = ()


GpuPlatform = Literal["", "nvidia", "wsl", "jetson", "amd"]  # Empty: the kernel has none of these drivers.


class GpuProcess(SupervisorValue, frozen=True):
    """A compute process on a GPU. None or empty: the driver does not know."""

    pid: int | None
    program: str
    memory_mib: int | None


class FoundGpu(SupervisorValue, frozen=True):
    """One GPU as nvidia-smi lists it. None or empty: the driver does not know."""

    index: str
    uuid: str
    model: str
    memory_mib: int | None
    memory_used_mib: int | None
    load_percent: int | None
    is_in_mig_mode: bool
    processes: tuple[GpuProcess, ...]  # The worker gets only those that occupy the GPU from outside taskd.
    compute_mode: str = ""  # "Default", "Exclusive_Process" (one process at a time) or "Prohibited"


class GpuListing(SupervisorValue, frozen=True):
    """The answer of nvidia-smi: either GPUs or a fault. Without that program, it has neither."""

    gpus: tuple[FoundGpu, ...] = ()
    mig_instances: tuple[str, ...] | None = None  # their UUIDs; None if they are unknown
    fault: Problem | None = None
    lacks_driver: bool = False  # A machine without a GPU has this fault too.


class GpusChecked(SupervisorMessage, frozen=True):
    """Answers QueryGpus."""

    platform: GpuPlatform
    numbers: tuple[str, ...]  # all GPUs that were found, whether they work or not
    is_checked: bool = True  # False: the check is still running, or has failed with `error`.
    file_fault: Problem | None = None  # a device file that tasks cannot open
    listing: GpuListing | None = None  # None: nvidia-smi has not answered.
    error: str = ""  # why the check or nvidia-smi has not answered
    card_ids: dict[str, str] = {}  # By number, for AMD. They serve as UUIDs, which not all of its cards have.


class Alive(SupervisorMessage, frozen=True):
    """Answers a Probe."""


class MachineChecked(SupervisorMessage, frozen=True):
    """What keeps the supervisor from starting processes."""

    problems: list[Problem]


class PartsFound(SupervisorMessage, frozen=True):
    """Answers FindParts with the parts that are unpacked in the cache."""

    call: int
    answers: list[str]


class DirectoriesChecked(SupervisorMessage, frozen=True):
    """Answers CheckDirectories."""

    call: int
    answers: list[DirectoryState]


class UsesFound(SupervisorMessage, frozen=True):
    """Answers FindUses."""

    call: int
    answers: list[LastUse | None]


class DiskContent(SupervisorValue, frozen=True):
    """Items that are stored on one disk."""

    disk: DiskState
    items: list[StoredItem]
    passing: DiskUsage = NO_USAGE  # what copies and results take that are on their way


class StoredListed(SupervisorMessage, frozen=True):
    """Answers ListStored."""

    call: int
    answers: list[DiskContent]


class RoomWanted(SupervisorMessage, frozen=True):
    """A disk is short, or there are too many directories. Asks for a RoomMade with the same `call`."""

    call: int
    device: int  # of the private directories
    need: DiskUsage  # the free room that a task needs there
    is_low: bool = False  # below `DiskState.pressure_bytes`. Unless eviction helps, MachineChecked reports that.


FromWorker = (
    Connect
    | Configure
    | StartProcess
    | TerminateProcess
    | KillProcess
    | SignalProcess
    | EnterProcess
    | CheckMemory
    | Forget
    | Leave
    | Probe
    | QueryGpus
    | CheckMachine
    | CheckDirectories
    | FindUses
    | FindParts
    | ListStored
    | RemoveStored
    | RoomMade
)
FromSupervisor = (
    Welcome
    | Declined
    | News
    | Alive
    | GpusChecked
    | MachineChecked
    | DirectoriesChecked
    | UsesFound
    | PartsFound
    | StoredListed
    | RoomWanted
)

encode = msgspec.msgpack.Encoder().encode
decode_command_line = msgspec.msgpack.Decoder(CommandLine).decode
FROM_WORKER: msgspec.msgpack.Decoder[FromWorker] = msgspec.msgpack.Decoder(FromWorker)
FROM_SUPERVISOR: msgspec.msgpack.Decoder[FromSupervisor] = msgspec.msgpack.Decoder(FromSupervisor)
_TAGS = {each.__name__.lower() for each in get_args(FromWorker | FromSupervisor)}


def decode(decoder: msgspec.msgpack.Decoder[Kind], frame: bytes) -> Kind | None:
    """Decode a frame. Returns None for a message of a newer version. Raises msgspec.DecodeError."""
    try:
        return decoder.decode(frame)
    except msgspec.ValidationError:
        content = msgspec.msgpack.decode(frame)
        if isinstance(content, list) and content and content[0] not in _TAGS:
            return None
        raise
