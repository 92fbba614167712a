"""The messages between the supervisor and its shims. A shim is a fork of the supervisor, so versions always match."""

from typing import Literal

import msgspec

from taskd.core.tasks.spec import MEMORY_FULL, ErrorInfo, Outcome, Report, error_info
from taskd.files.leftover_files import DiskUsage
from taskd.files.upload import DeliveryProgress
from taskd.protocol.messages import NewestMetrics, Phase, SnapshotStatus
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor.messages import (
    CacheKey,
    Configure,
    KillProcess,
    ShimRequest,
    StartProcess,
    SupervisorMessage,
    TerminateProcess,
)


class ProcessEnvironment(msgspec.Struct, frozen=True):
    """The variables and settings shared by all of a worker's task processes."""

    variables: dict[str, str]
    settings: Configure


class Assign(SupervisorMessage, frozen=True):
    """Run this process.

    Its descriptors are passed with the message, followed by `cgroup.procs` if it has a cgroup and `cgroup.freeze` if it
    can be frozen.
    """

    start: StartProcess
    has_cgroup: bool
    memory_bytes: int | None  # a limit that the shim must enforce because no cgroup does
    cached: dict[CacheKey, str]  # the path of each directory in `start.cached`
    unpacked_parts: dict[str, str]  # for each part still to be unpacked: a directory that already contains it
    uv: str  # the path of a copy of uv that the shim's user can run; empty if the process needs no environment
    sandbox_root: str  # the path for `start.directory`; empty if that is empty
    memory_group: str = ""  # the path of the cgroup that accounts for the process's memory, if any
    has_freezer: bool = False
    is_resumable: bool = False  # The scratch directory belongs to a `resume` task. Also set for `taskd exec`.
    data_view: str = ""  # see `WorkerCache.create_stable_data_path`


# How a step's progress is measured: by the shim's CPU time, its tool's CPU time, or disk writes.
Activity = Literal["shim", "tool", "disk", "none"]


class SetupStep(SupervisorMessage, frozen=True):
    """The shim's current setup step: see setup_progress.py. The time limit does not apply during setup."""

    phase: Phase
    text: str  # for users: "installs 41 packages"
    activity: Activity = "shim"


class SetupAdvanced(SupervisorMessage, frozen=True):
    """How much the last SetupStep has unpacked so far."""

    size_bytes: int


class SetupFinished(SupervisorMessage, frozen=True):
    """Follows the last SetupStep. The time limit starts now."""


class CommandStarting(SupervisorMessage, frozen=True):
    """Setup is complete. No task code runs before this message is sent."""

    is_in_scratch_directory: bool = False


class ShimAlive(SupervisorMessage, frozen=True):
    """A heartbeat, sent every few seconds from CommandStarting until the delivery starts or the attempt finishes."""


class ProgressRead(SupervisorMessage, frozen=True):
    """The last line of the command's progress file."""

    fraction: float | None
    text: str


class MetricsRead(SupervisorMessage, frozen=True):
    """The command has printed new metrics."""

    metrics: NewestMetrics


class SnapshotStatusChanged(SupervisorMessage, frozen=True):
    """A `resume` command has started, a snapshot was taken, or a snapshot is long overdue."""

    status: SnapshotStatus


class MemoryChanged(SupervisorMessage, frozen=True):
    """The running command's recent memory peak."""

    size_bytes: int


class AssignmentFinished(SupervisorMessage, frozen=True):
    """The process and its descendants have exited, and its results are stored."""

    outcome: Outcome
    ended_utc: float
    report: Report
    retained_usage: DiskUsage | None = None  # the directory's size, if it is worth retaining
    is_out_of_space: bool = False  # The attempt could not start because the disk ran out of bytes or inodes.
    free_bytes_needed: int = 0  # in that case, if the shim knows it


class DeliveryStarted(SupervisorMessage, frozen=True):
    """The command has exited, and the shim is processing its files: see delivery.py.

    Sent before uploading result files, and before any slow work on leftover files. `result` is the outcome so far.
    """

    result: AssignmentFinished


class DeliveryAdvanced(SupervisorMessage, frozen=True):
    """Follows DeliveryStarted while the files are packed and uploaded."""

    progress: DeliveryProgress


class ShimIdle(SupervisorMessage, frozen=True):
    """The last assignment is fully cleaned up, so the shim can take another."""


ToShim = Assign | TerminateProcess | KillProcess | ShimRequest
FromShim = (
    SetupStep
    | SetupAdvanced
    | SetupFinished
    | CommandStarting
    | ShimAlive
    | ProgressRead
    | MetricsRead
    | SnapshotStatusChanged
    | MemoryChanged
    | DeliveryStarted
    | DeliveryAdvanced
    | AssignmentFinished
    | ShimIdle
)

TO_SHIM: msgspec.msgpack.Decoder[ToShim] = msgspec.msgpack.Decoder(ToShim)
FROM_SHIM: msgspec.msgpack.Decoder[FromShim] = msgspec.msgpack.Decoder(FromShim)


def memory_full(peak_bytes: int) -> ErrorInfo:
    """Build the error for an attempt that was OOM-killed without exceeding its limit."""
    size = f" at {format_size(peak_bytes)}" if peak_bytes else ""
    return error_info(MEMORY_FULL, f"the machine ran out of memory, and the task was killed{size}")


def out_of_memory(limit_bytes: int) -> ErrorInfo:
    """Build the error for an attempt that was killed for exceeding its memory limit."""
    return error_info("OutOfMemory", f"it used more than {format_size(limit_bytes)} and was killed: raise --memory")
