"""What all faults have in common, and faults that are made of others."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from enum import Enum

from tests.faults.lab import Lab, repeating
from tests.faults.sweeps import Work

WHOLE_CLUSTER = ""  # the `node` of a problem that belongs to no machine


class MayFail(Enum):
    """Which entries may fail. Each but the first has its place in docs/explanation/promises.md."""

    NONE = "none"
    RUNNING = "those whose command ran when its disk filled or went missing"
    LOST_TOO_OFTEN = "those that have lost three attempts"
    ALL = "all, because two disks were lost at once"


@dataclass(kw_only=True)
class Fault:
    """Something that goes wrong in a lab, and its repair."""

    variant: str = ""  # tells apart the faults of one cell
    work: Work = field(default_factory=Work)  # the sweep with new files that is submitted during the fault
    may_fail: MayFail = MayFail.NONE
    listed_as: str = ""  # the kind of problem that must name the machine, even if all sweeps end

    @property
    def machines(self) -> tuple[str, ...]:
        """A problem counts if it names one of these machines."""
        raise NotImplementedError

    def prepare(self, lab: Lab) -> None:
        """Called before the cluster starts."""

    def active(self, lab: Lab) -> AbstractContextManager[None]:
        """The fault begins with the block, and is repaired after it."""
        raise NotImplementedError

    def has_struck(self) -> bool:
        """False while an active fault still waits for its moment. The time to list it counts from then."""
        return True


@dataclass
class OnMachine(Fault):
    """A fault of one machine."""

    machine: str

    @property
    def machines(self) -> tuple[str, ...]:
        return (self.machine,)


@dataclass
class Around(Fault):
    """A fault that adds something to another one."""

    fault: Fault

    @property
    def machines(self) -> tuple[str, ...]:
        return self.fault.machines

    def prepare(self, lab: Lab) -> None:
        self.fault.prepare(lab)


@dataclass
class Flapping(Around):
    """Another fault comes and goes. Each time is too short to be listed by itself, and the sweep lasts several."""

    bad_s: float = 4.0
    good_s: float = 4.0
    work: Work = field(default=Work(entries=16, entry_s=1.0), kw_only=True)
    may_fail: MayFail = field(default=MayFail.LOST_TOO_OFTEN, kw_only=True)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        def strike() -> None:
            with self.fault.active(lab):
                time.sleep(self.bad_s)

        with repeating(strike, self.good_s):
            yield
