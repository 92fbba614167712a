"""Base classes for faults, and wrappers that compose them."""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from enum import Enum

from tests.faults.lab import Lab, repeating
from tests.faults.sweeps import SweepWorkload

WHOLE_CLUSTER = ""  # the `node` of a cluster-wide problem
CRASH_LIMIT = 3


class MayFail(Enum):
    """Which tasks may fail. Every member but NONE is documented in docs/explanation/promises.md."""

    NONE = "none"
    RUNNING = "those whose command ran when its disk filled or went missing"
    LOST_TOO_OFTEN = "those that have lost three attempts"
    ALL = "all, because two disks were lost at once"


class MayRepeat(Enum):
    """Which calls to a service may be repeated, until the cluster has recovered."""

    NONE = "none"
    FAILED = "those that WORKER's instance failed or did not finish in time"
    LOST = "those on WORKER, which lost its connection to the service or to the leader"
    ANYWHERE = "all, because two leaders merge their histories while calls are open"


@dataclass(frozen=True)
class CallOptions:
    """The service's declaration, and the duration of its long calls."""

    retries: int = 0
    timeout_s: float = 600.0
    long_call_s: float = 12.0  # Outlasts a failover, the detection of a lost worker, and the default `stop_grace_s`.


@dataclass(kw_only=True)
class Fault:
    """A fault to inject into a lab, and its repair."""

    variant: str = ""  # distinguishes the faults of one cell
    # The sweep with new files that is submitted during the fault.
    workload: SweepWorkload = field(default_factory=SweepWorkload)
    call_options: CallOptions = CallOptions()
    may_fail: MayFail = MayFail.NONE
    may_repeat: MayRepeat = MayRepeat.NONE
    reported_as: str = ""  # the kind of problem that must be reported for the machine, even if all sweeps finish

    @property
    def machines(self) -> tuple[str, ...]:
        """The machines for which a reported problem counts as detecting this fault."""
        raise NotImplementedError

    def prepare(self, lab: Lab) -> None:
        """Called before the cluster starts."""

    def active(self, lab: Lab) -> AbstractContextManager[None]:
        """Inject the fault on entry and repair it on exit."""
        raise NotImplementedError

    def has_triggered(self) -> bool:
        """Whether the active fault has triggered yet. The deadline for reporting it starts then."""
        return True


@dataclass
class OnMachine(Fault):
    """A fault on a single machine."""

    machine: str

    @property
    def machines(self) -> tuple[str, ...]:
        return (self.machine,)


@dataclass
class FaultWrapper(Fault):
    """Base class for faults that wrap another fault."""

    fault: Fault

    @property
    def machines(self) -> tuple[str, ...]:
        return self.fault.machines

    def prepare(self, lab: Lab) -> None:
        self.fault.prepare(lab)


@dataclass
class Flapping(FaultWrapper):
    """Repeatedly injects and repairs the wrapped fault.

    Each occurrence is too short to be reported by itself, and the work spans several.
    """

    bad_s: float = 4.0
    good_s: float = 4.0
    workload: SweepWorkload = field(default=SweepWorkload(task_count=16, task_s=1.0), kw_only=True)
    may_fail: MayFail = field(default=MayFail.LOST_TOO_OFTEN, kw_only=True)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        def inject() -> None:
            with self.fault.active(lab):
                time.sleep(self.bad_s)

        with repeating(inject, self.good_s):
            yield
