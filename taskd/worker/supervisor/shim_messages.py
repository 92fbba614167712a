"""The messages between the supervisor and its shims. A shim is a fork of the supervisor, so both have one version."""

from __future__ import annotations

from typing import Literal

import msgspec

from taskd.core.tasks.spec import MEMORY_FULL, ErrorInfo, Outcome, Report, error_info
from taskd.files.left_files import DiskUsage
from taskd.files.upload import DeliveryProgress
from taskd.protocol.messages import CopyStatus, NewestMetrics, Phase
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor.messages import (
    CacheKey,
    CheckMemory,
    Configure,
    EnterProcess,
    KillProcess,
    SignalProcess,
    StartProcess,
    SupervisorMessage,
    TerminateProcess,
)


class ProcessEnvironment(msgspec.Struct, frozen=True):
    """What all processes of one worker's tasks have in common."""

    variables: dict[str, str]
    settings: Configure


class Assign(SupervisorMessage, frozen=True):
    """Run this process. Its open files come with the message, and after them `cgroup.procs` if it has a group,
    and `cgroup.freeze` if it can be frozen."""

    start: StartProcess
    has_cgroup: bool
    memory_bytes: int | None  # a limit that the shim has to enforce, because no control group does
    cached: dict[CacheKey, str]  # the path of each directory in `start.cached`
    unpacked_parts: dict[str, str]  # for parts of data that is not unpacked yet: a directory that already has them
    uv: str  # the path of a copy of uv that the shim's user can run; empty if the process needs no environment
    private_top: str  # the path for `start.directory`; empty if that is empty
    memory_group: str = ""  # the path of the control group that counts the memory of the process, if there is one
    has_freezer: bool = False
    is_resumable: bool = False  # The private directory is that of a task with `resume`, also for `taskd exec`.
    data_view: str = ""  # see `WorkerCache.make_view`


# What shows that a step makes progress: the CPU time of the shim, that of the tool that it runs, or writes to disks.
Activity = Literal["shim", "tool", "disk", "none"]


class SetupStep(SupervisorMessage, frozen=True):
    """What the shim does before it starts the command: see setup_progress.py. The time limit does not apply then."""

    phase: Phase
    text: str  # for users: "installs 41 packages"
    activity: Activity = "shim"


class SetupAdvanced(SupervisorMessage, frozen=True):
    """How much the last SetupStep has unpacked so far."""

    size_bytes: int


class SetupEnded(SupervisorMessage, frozen=True):
    """Follows one or more SetupStep. The time limit counts from now."""


class CommandStarting(SupervisorMessage, frozen=True):
    """Everything is in place. No code of the task runs before this message is sent."""

    is_in_private_directory: bool = False


class ShimAlive(SupervisorMessage, frozen=True):
    """Sent every few seconds from CommandStarting until the delivery or the end."""


class ProgressRead(SupervisorMessage, frozen=True):
    """The last line of the command's progress file."""

    fraction: float | None
    text: str


class MetricsRead(SupervisorMessage, frozen=True):
    """The command has printed new metrics."""

    metrics: NewestMetrics


class CopiesChanged(SupervisorMessage, frozen=True):
    """A command with `resume` has started, or its directory was copied, or that is long overdue."""

    status: CopyStatus


class MemoryChanged(SupervisorMessage, frozen=True):
    """The recent peak of the running command."""

    size_bytes: int


class AssignmentEnded(SupervisorMessage, frozen=True):
    """The process and its descendants have ended, and its results are stored."""

    outcome: Outcome
    ended_utc: float
    report: Report
    kept: DiskUsage | None = None  # the size of the directory, if it is worth keeping
    lacks_room: bool = False  # True: the attempt could not start for lack of bytes or inodes.
    free_bytes_needed: int = 0  # in that case, if the shim knows it


class DeliveryBegan(SupervisorMessage, frozen=True):
    """The command has ended, and the shim turns to its files: see delivery.py.

    This is sent before it returns files, and before long work on those that are left. `ended` is the end so far.
    """

    ended: AssignmentEnded


class DeliveryAdvanced(SupervisorMessage, frozen=True):
    """Follows DeliveryBegan, while the files are packed and sent."""

    progress: DeliveryProgress


class ShimIdle(SupervisorMessage, frozen=True):
    """Nothing is left of the last assignment, so the shim can take another one."""


ToShim = Assign | TerminateProcess | KillProcess | SignalProcess | EnterProcess | CheckMemory
FromShim = (
    SetupStep
    | SetupAdvanced
    | SetupEnded
    | CommandStarting
    | ShimAlive
    | ProgressRead
    | MetricsRead
    | CopiesChanged
    | MemoryChanged
    | DeliveryBegan
    | DeliveryAdvanced
    | AssignmentEnded
    | ShimIdle
)

TO_SHIM: msgspec.msgpack.Decoder[ToShim] = msgspec.msgpack.Decoder(ToShim)
FROM_SHIM: msgspec.msgpack.Decoder[FromShim] = msgspec.msgpack.Decoder(FromShim)


def memory_full(peak_bytes: int) -> ErrorInfo:
    """The error of an attempt that the kernel has killed, although it has exceeded no limit of its own."""
    size = f" at {format_size(peak_bytes)}" if peak_bytes else ""
    return error_info(MEMORY_FULL, f"the machine ran out of memory, and the task was killed{size}")


def out_of_memory(limit_bytes: int) -> ErrorInfo:
    """The error of an attempt that was killed because it exceeded its limit."""
    return error_info("OutOfMemory", f"it used more than {format_size(limit_bytes)} and was killed: raise --memory")
