"""The messages between the supervisor and its shims. A shim is a fork of the supervisor, so both have one version."""

from __future__ import annotations

from typing import Literal

import msgspec

from taskd.core.tasks.spec import Outcome, Report
from taskd.files.upload import DeliveryProgress
from taskd.protocol.messages import Phase
from taskd.supervisor.messages import (
    CacheKey,
    CheckMemory,
    EnterProcess,
    KillProcess,
    SignalProcess,
    StartProcess,
    SupervisorMessage,
    TerminateProcess,
)


class Assign(SupervisorMessage, frozen=True):
    """Run this process. Its open files come with the message, and after them `cgroup.procs` if it has a group."""

    start: StartProcess
    has_cgroup: bool
    memory_bytes: int | None  # a limit that the shim has to enforce, because no control group does
    cached: dict[CacheKey, str]  # the path of each directory in `start.cached`
    unpacked_parts: dict[str, str]  # for parts of data that is not unpacked yet: a directory that already has them
    uv: str  # the path of a copy of uv that the shim's user can run; empty if the process needs no environment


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


class ShimAlive(SupervisorMessage, frozen=True):
    """Sent every few seconds from CommandStarting until the delivery or the end."""


class ProgressRead(SupervisorMessage, frozen=True):
    """The last line of the command's progress file."""

    fraction: float | None
    text: str


class AssignmentEnded(SupervisorMessage, frozen=True):
    """The process and its descendants have ended, and its results are stored."""

    outcome: Outcome
    ended_s: float
    report: Report


class DeliveryBegan(SupervisorMessage, frozen=True):
    """The command has ended, and its files follow: see delivery.py. `ended` is the end of the attempt without them."""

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
    | DeliveryBegan
    | DeliveryAdvanced
    | AssignmentEnded
    | ShimIdle
)

TO_SHIM: msgspec.msgpack.Decoder[ToShim] = msgspec.msgpack.Decoder(ToShim)
FROM_SHIM: msgspec.msgpack.Decoder[FromShim] = msgspec.msgpack.Decoder(FromShim)
