"""Clock faults, injected with libfaketime."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.faults.fault import OnMachine
from tests.faults.lab import Lab
from tests.support.clock_skew import faketime_env

DAY_S = 86_400


@dataclass
class ClockJump(OnMachine):
    """The clock jumps by `offset_s`. The repair resets it."""

    offset_s: int

    def prepare(self, lab: Lab) -> None:
        self._set_offset(lab, 0)
        lab.settings[self.machine] |= faketime_env(lab.directory / "clock")

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        self._set_offset(lab, self.offset_s)
        yield
        self._set_offset(lab, 0)

    def _set_offset(self, lab: Lab, offset_s: int) -> None:
        new = lab.directory / "clock.new"
        new.write_text(f"{offset_s:+}")
        new.replace(lab.directory / "clock")


@dataclass
class DeadClockBattery(ClockJump):
    """The machine boots with a date far in the past. The repair is a reboot with the correct date."""

    offset_s: int = -25 * 365 * DAY_S

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with lab.switched_off(self.machine):
            self._set_offset(lab, self.offset_s)
        yield
        with lab.switched_off(self.machine):
            self._set_offset(lab, 0)
