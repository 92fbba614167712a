"""The messages between a worker and its supervisor: msgpack frames on a Unix stream socket.

The worker sends Connect, receives Welcome, and sends Configure.

After an upgrade, the old supervisor still has the running tasks. If its PROTOCOL differs, the worker starts nothing on
it, and replaces it once those tasks have finished. Configure, StartProcess and CommandLine can therefore change freely,
along with PROTOCOL. All other messages may only be extended by appending fields with defaults, and both sides ignore
unknown fields and messages.
"""

from typing import Literal, get_args

import msgspec
from msgspec import Struct

from taskd.core.tasks.spec import SubmitDir
from taskd.files.directory_query import DirectoryState, FileQuery, LastUse, StateQuery, UseQuery
from taskd.files.eviction import DiskState, StoredItem
from taskd.files.leftover_files import NO_USAGE, DiskUsage
from taskd.files.staging import FileTransfer
from taskd.protocol.messages import AttemptProgress, SignalTarget, SnapshotStatus
from taskd.util.formats.problem import Problem

PROTOCOL = 21
LISTING_S_MAX = 30.0  # see ListStored
UMASK_DEFAULT = 0o022


class SupervisorValue(Struct, array_like=True, frozen=True, gc=False):
    """Base class for values nested in messages."""


class SupervisorMessage(Struct, array_like=True, frozen=True, gc=False, tag=str.lower):
    """The base class of all messages."""


class ProcessLimits(SupervisorValue, frozen=True):
    """A task's resource limits. None means unlimited."""

    memory_bytes: int | None = None
    cpus: float | None = None
    processes: int | None = None


class CacheKey(SupervisorValue, frozen=True):
    """Identifies a cache directory shared by the tasks of one owner: see cache.py."""

    kind: Literal["data", "environment", "downloads"]
    name: str = ""


class CommandLine(SupervisorValue, frozen=True):
    """What a shim runs. The supervisor never decodes it, because it is user input and contains secrets."""

    argv: tuple[str, ...]
    environment: dict[str, str]  # added to `Connect.environment`
    cwd: str = ""  # relative to the scratch directory, where the command starts by default
    submit_dir: SubmitDir | None = None  # The command starts there if it runs as its submitter.
    runs_as_submitter: bool = False
    needs_home: bool = False
    has_inputs: bool = False  # A passed file holds dependency results. The process gets a copy as TASKD_INPUTS.
    has_secret_path: bool = False  # PATH must not appear in error messages.
    umask: int = UMASK_DEFAULT
    input: bytes = b""  # standard input, unless it comes with `files`
    files: FileTransfer | None = None
    has_terminal: bool = False
    has_port: bool = False
    software: str = ""  # the directory of the environment that comes first in PATH
    is_slurm_job: bool = False  # As in Slurm, all its processes get SIGTERM simultaneously.


class ReadRequest(SupervisorValue, frozen=True):
    """Sent instead of a CommandLine to make a shim read files. `socket` and `key` are as in EnterProcess."""

    query: FileQuery
    socket: str
    key: str


# -- From the worker ---------------------------------------------------------------------------------------------------


class Connect(SupervisorMessage, frozen=True):
    """The first message, which identifies the worker. Supervisors of all versions can read it."""

    version: str
    worker: str  # its store ID, 32 hexadecimal digits
    environment: dict[str, str]  # the base environment of every task; a task's own variables are added
    user: str = ""  # the user that the worker expects to run tasks. Empty: any


class Configure(SupervisorMessage, frozen=True):
    """The worker's settings for all processes started from now on."""

    cpus_are_shared: bool = False  # A task may use CPUs that others leave idle.
    processes_max: int = 16_384  # limit for the processes of all tasks of one user
    nice: int = 0
    # Size limit for each output stream of a command. Beyond it, the oldest output is dropped.
    output_bytes_max: int = 1 << 30
    data_bytes_max: int = 10 << 30  # limit for the unpacked data of all owners
    gpus: tuple[str, ...] | None = None  # the GPUs specified in the settings; None: all detected GPUs
    scheduler_directory: str = ""  # the state directory of this machine's scheduler, if any: see disk_guard.py


class StartProcess(SupervisorMessage, frozen=True):
    """Start a process.

    The descriptors passed with this message are, in order:
    - stdout and stderr;
    - for a process that is not a command, up to six that it inherits as descriptors 3, 4 and so on;
    - those of the FileTransfer;
    - that of `CommandLine.has_inputs`;
    - the start ticket (see start_ticket.py).
    """

    name: str  # an attempt's fencing token, or a unique name for a handler or function process
    command: bytes  # msgpack of a CommandLine, or of a ReadRequest
    descriptors: int = 0  # number of descriptors passed with this message, excluding the ticket
    # True for an attempt of a command: it outlives the worker, and its output goes through pipes. Other processes
    # are killed when the worker disconnects.
    is_command: bool = False
    note: bytes = b""  # data about the process that the worker needs after a restart; contains no secrets
    limits: ProcessLimits | None = None
    user: str = ""  # the submitter, if the process is to run as that user. Empty: the task user
    owner: str = ""
    origin: str = ""  # Empty for handlers and service calls, which never run as a pool user.
    timeout_s: float = 0.0  # from the start until the command has exited. 0: no limit
    grace_s: float = 0.0  # from SIGTERM to SIGKILL: after the timeout, and for processes that outlive the main one
    # The cache directories that the process needs, each with the sizes in bytes of the archives to unpack there. Only
    # data directories have sizes.
    cached: dict[CacheKey, dict[str, int]] = {}
    input_fd_count: int = 0  # non-commands only: how many of the descriptors are only for the shim
    # Non-commands only: the positions of the descriptors that the process must not share with the worker. It gets a
    # pipe in place of each, and the shim copies from the pipe to the file.
    piped: tuple[int, ...] = ()
    returns_files: bool = False
    # The fencing token of the attempt whose scratch directory the process uses; `name` for a new directory. If empty,
    # the process gets a directory that is never retained.
    directory: str = ""
    chain: str = ""  # for a `resume` command: `ResumePlan.chain`, which determines its directory name
    term_delay_s: float = 0.0  # see TaskSpec
    task: str = ""  # for a command: its task ID, as shown to users
    is_exec: bool = False  # a `taskd exec` command, which starts even on a full disk
    is_fallback: bool = False  # see ResumePlan
    terminates_leftovers: bool = False  # Processes that outlive the main one get SIGTERM as soon as it exits.

    @property
    def reuses_directory(self) -> bool:
        """Whether the process uses an earlier attempt's scratch directory instead of a new one."""
        return self.directory not in ("", self.name)

    @property
    def is_exec_session(self) -> bool:
        """Whether the process uses an earlier attempt's directory without taking it over, as `taskd exec` does."""
        return self.reuses_directory and not self.chain

    def owns_directory(self, *, has_resumed: bool) -> bool:
        """Whether the directory belongs to this process and so may be removed when it exits.

        A new directory always does. An earlier attempt's directory does only once the command has resumed in it.
        """
        return has_resumed or not self.reuses_directory

    @property
    def is_reader(self) -> bool:
        """Whether the shim only reads the directory (shim/reader.py). Its single descriptor receives the response."""
        return self.reuses_directory and not self.is_command


class TerminateProcess(SupervisorMessage, frozen=True):
    """Send SIGTERM to a process and its descendants."""

    name: str


class KillProcess(SupervisorMessage, frozen=True):
    """Kill a process and its descendants.

    A command's result files are still uploaded unless `drop_files_reason`, which is shown to users, is set.
    """

    name: str
    drop_files_reason: str = ""


class SignalProcess(SupervisorMessage, frozen=True):
    """Send a user-requested signal to a command's processes."""

    name: str
    number: int
    target: SignalTarget


class EnterProcess(SupervisorMessage, frozen=True):
    """Connect a command's shim to a stream on the file server at `socket`. For `key`, see files/keys.py."""

    name: str
    stream: str
    socket: str
    key: str


class CheckMemory(SupervisorMessage, frozen=True):
    """Kill a process and its descendants, with the outcome `oom`, if their combined memory exceeds the limit.

    Used for handler processes, whose limit changes from call to call.
    """

    name: str
    limit_bytes: int


class StartGracePeriod(SupervisorMessage, frozen=True):
    """For the next `grace_s`, do not kill the processes that outlive the main one.

    Used for handler processes, whose grace period changes from call to call. KillProcess overrides it.
    """

    name: str
    grace_s: float


class Forget(SupervisorMessage, frozen=True):
    """Let the supervisor drop these attempts, whose outcomes the worker has journaled."""

    names: tuple[str, ...]


class QueryGpus(SupervisorMessage, frozen=True):
    """Request a GpusChecked. Each nvidia-smi call is killed after `time_max_s`."""

    time_max_s: float


class Leave(SupervisorMessage, frozen=True):
    """Exit if idle. Sent when a newer supervisor is taking over or the worker has stopped."""


class Probe(SupervisorMessage, frozen=True):
    """Request an Alive."""


class CheckMachine(SupervisorMessage, frozen=True):
    """Request a MachineChecked. For `margin`, see machine_check.py."""

    margin: int


class CheckDirectories(SupervisorMessage, frozen=True):
    """Request a DirectoriesChecked with the same `call`."""

    call: int
    query: StateQuery


class FindUses(SupervisorMessage, frozen=True):
    """Request a UsesFound with the same `call`."""

    call: int
    query: UseQuery


class DataParts(Struct, array_like=True, frozen=True):
    """The names of one owner's data archives."""

    owner: str
    origin: str
    names: tuple[str, ...]


class FindParts(SupervisorMessage, frozen=True):
    """Request a PartsFound with the same `call`."""

    call: int
    parts: DataParts


class TaskNeeds(SupervisorValue, frozen=True):
    """The directories that an attempt assigned to the worker will use."""

    owner: str
    origin: str
    directory: str  # a fencing token or a chain, as in StartProcess; may be empty
    cached: tuple[CacheKey, ...]


class ListStored(SupervisorMessage, frozen=True):
    """Request a StoredListed with the same `call`, in which `needs` count as in use.

    The response waits for removals and measurements in progress. None is sent if they take longer than LISTING_S_MAX.
    """

    call: int
    needs: list[TaskNeeds]


class RemoveStored(SupervisorMessage, frozen=True):
    """Evict these items from one disk. The supervisor removes those it manages, unless used since the listing."""

    device: int
    items: list[StoredItem]


class FreeSpaceResponse(SupervisorMessage, frozen=True, tag="roommade"):
    """The worker's response to a request for free disk space."""

    call: int
    removable: DiskUsage  # what the worker could still delete from that disk, excluding the last rank


# -- From the supervisor -----------------------------------------------------------------------------------------------


class HeldProcess(SupervisorValue, frozen=True):
    """An attempt that is running, or whose outcome no worker has journaled yet."""

    name: str
    note: bytes
    started_utc: float


class Welcome(SupervisorMessage, frozen=True):
    """The response to Connect. Exit events for held attempts that have already finished follow as usual."""

    version: str
    pid: int
    user: str  # the user that runs tasks
    no_cgroups_reason: str = ""  # Why cgroups cannot be used. Empty if they can.
    held: tuple[HeldProcess, ...] = ()
    killed: int = 0  # number of processes killed that a previous supervisor left behind
    submitters: str = ""  # the group whose members' tasks run as their submitters. Empty: none
    protocol: int = 0
    code_directory: str = ""  # the package or executable path; distinguishes two installations of one version


class Declined(SupervisorMessage, frozen=True):
    """The response to Connect from a supervisor that cannot serve this worker."""

    reason: str
    is_temporary: bool = False  # The worker should retry shortly.


class ProcessStarted(SupervisorValue, frozen=True):
    """An attempt has started or made progress. Not sent for attempts that finish almost immediately."""

    name: str
    started_utc: float
    progress: AttemptProgress | None = None
    snapshots: SnapshotStatus | None = None
    memory_bytes: int = 0  # see AttemptStarted


class ProcessExited(SupervisorValue, frozen=True):
    """A process and all its descendants have exited.

    For a command, this is resent to each new worker until one sends Forget.
    """

    name: str
    outcome: int  # an Outcome
    started_utc: float  # 0: it never started
    ended_utc: float
    report: bytes  # msgpack of a Report without the output


class News(SupervisorMessage, frozen=True):
    """A batch of process start, progress and exit events."""

    started: tuple[ProcessStarted, ...] = ()
    exited: tuple[ProcessExited, ...] = ()


GpuPlatform = Literal["", "nvidia", "wsl", "jetson", "amd"]  # Empty: the kernel has none of these drivers.


class GpuProcess(SupervisorValue, frozen=True):
    """A compute process on a GPU. Fields are None or empty if the driver does not report them."""

    pid: int | None
    program: str
    memory_mib: int | None


class FoundGpu(SupervisorValue, frozen=True):
    """A GPU as listed by nvidia-smi. Fields are None or empty if the driver does not report them."""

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
    """The result of nvidia-smi: either GPUs or a fault, or neither if it is not installed."""

    gpus: tuple[FoundGpu, ...] = ()
    mig_instances: tuple[str, ...] | None = None  # their UUIDs; None if they are unknown
    fault: Problem | None = None
    is_driver_missing: bool = False  # A machine without a GPU has this fault too.


class GpusChecked(SupervisorMessage, frozen=True):
    """The response to QueryGpus."""

    platform: GpuPlatform
    numbers: tuple[str, ...]  # all GPUs that were found, whether they work or not
    is_checked: bool = True  # False: the check is still running, or has failed with `error`.
    file_fault: Problem | None = None  # a device file that tasks cannot open
    listing: GpuListing | None = None  # None if nvidia-smi gave no listing.
    error: str = ""  # why the check or nvidia-smi gave no result
    card_ids: dict[str, str] = {}  # AMD only, by number. Used in place of UUIDs, which some AMD cards do not have.


class Alive(SupervisorMessage, frozen=True):
    """The response to Probe."""


class MachineChecked(SupervisorMessage, frozen=True):
    """The problems that prevent the supervisor from starting processes."""

    problems: list[Problem]


class PartsFound(SupervisorMessage, frozen=True):
    """The response to FindParts: the parts that are unpacked in the cache."""

    call: int
    results: list[str]


class DirectoriesChecked(SupervisorMessage, frozen=True):
    """The response to CheckDirectories."""

    call: int
    results: list[DirectoryState]


class UsesFound(SupervisorMessage, frozen=True):
    """The response to FindUses."""

    call: int
    results: list[LastUse | None]


class DiskContent(SupervisorValue, frozen=True):
    """Items that are stored on one disk."""

    disk: DiskState
    items: list[StoredItem]
    in_transit: DiskUsage = NO_USAGE  # space taken by snapshots and results that are being uploaded


class StoredListed(SupervisorMessage, frozen=True):
    """The response to ListStored."""

    call: int
    results: list[DiskContent]


class FreeSpaceRequest(SupervisorMessage, frozen=True, tag="roomwanted"):
    """Ask the worker to free space because a disk is low or there are too many directories.

    The worker responds with a FreeSpaceResponse that has the same `call`.
    """

    call: int
    device: int  # the device that holds the scratch directories
    need: DiskUsage  # the free space that a task needs there
    is_low: bool = False  # below `DiskState.pressure_bytes`. Unless eviction helps, MachineChecked reports that.


ShimRequest = SignalProcess | EnterProcess | CheckMemory | StartGracePeriod  # The supervisor only forwards these.
FromWorker = (
    Connect
    | Configure
    | StartProcess
    | TerminateProcess
    | KillProcess
    | ShimRequest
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
    | FreeSpaceResponse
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
    | FreeSpaceRequest
)

encode = msgspec.msgpack.Encoder().encode
decode_command_line = msgspec.msgpack.Decoder(CommandLine).decode
FROM_WORKER: msgspec.msgpack.Decoder[FromWorker] = msgspec.msgpack.Decoder(FromWorker)
FROM_SUPERVISOR: msgspec.msgpack.Decoder[FromSupervisor] = msgspec.msgpack.Decoder(FromSupervisor)
_TAGS = {message_type.__struct_config__.tag for message_type in get_args(FromWorker | FromSupervisor)}


def decode[MessageT](decoder: msgspec.msgpack.Decoder[MessageT], frame: bytes) -> MessageT | None:
    """Decode a frame, or return None for an unknown message from a newer version. Raises msgspec.DecodeError."""
    try:
        return decoder.decode(frame)
    except msgspec.ValidationError:
        content = msgspec.msgpack.decode(frame)
        if isinstance(content, list) and content and content[0] not in _TAGS:
            return None
        raise
