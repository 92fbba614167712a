"""Power cuts: all of a machine's processes die together, and its disk loses unsynced writes."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from taskd.worker.supervisor.holders import BOOT_ID
from tests.faults.fault import Fault
from tests.faults.installation import PACKAGE, Installing
from tests.faults.lab import HEALTHY_WORKER, WORKER, Lab, repeating
from tests.support.power import LoopDisk


@dataclass
class PowerCut(Fault):
    """These machines lose power together and reboot immediately."""

    victims: tuple[str, ...]

    @property
    def machines(self) -> tuple[str, ...]:
        return self.victims

    def prepare(self, lab: Lab) -> None:
        self._disks = []
        for machine in self.victims:
            state = lab.directory / machine / machine.rstrip("0123456789")
            self._disks.append(lab.cleanup.enter_context(LoopDisk(lab.directory / f"{machine}.disk", state)))

    def inject(self, lab: Lab) -> None:
        with ExitStack() as stack:
            for machine in self.victims:
                stack.enter_context(lab.switched_off(machine))
            for disk in self._disks:
                disk.cut_power()
            for machine in self.victims:
                _simulate_reboot(lab.directory / machine)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        self.inject(lab)
        yield


@dataclass
class PowerCutWhileInstalling(Installing):
    """WORKER loses power when uv has unpacked one package and is waiting for another."""

    def prepare(self, lab: Lab) -> None:
        super().prepare(lab)
        self._cut = PowerCut((WORKER,))
        self._cut.prepare(lab)
        for index in self.indexes:
            index.add("late", "1.0")
        (lab.directory / "new/requirements.txt").write_text(f"{PACKAGE}\nlate\n")
        self._index.held_wheels.add("late")

    def has_triggered(self) -> bool:
        return not self._index.held_wheels

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        cache = lab.directory / WORKER / "worker/cache"

        def inject_once() -> None:
            if not self.has_triggered() and any(cache.glob(f"downloads-*/uv/wheels-*/*/*/{PACKAGE}/*.http")):
                self._cut.inject(lab)
                self._index.held_wheels.clear()

        with repeating(inject_once, 0.1):
            yield


@dataclass
class PowerCutAfterFetch(Fault):
    """The user's disk loses power right after `taskd fetch` returns."""

    @property
    def machines(self) -> tuple[str, ...]:
        return (HEALTHY_WORKER,)

    def prepare(self, lab: Lab) -> None:
        self._disk = lab.cleanup.enter_context(LoopDisk(lab.directory / "user.disk", lab.directory / "fetched"))

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        yield
        self._disk.cut_power()


def _simulate_reboot(home: Path) -> None:
    """Simulate a reboot by changing the boot ID in the machine's records, since all machines of a lab share one
    kernel.
    """
    for link in home.glob("worker/*.holders/*"):
        used_ns = link.lstat().st_mtime_ns
        record = os.readlink(link).replace(BOOT_ID.read_text()[:8], "earlier")
        link.unlink()
        link.symlink_to(record)
        os.utime(link, ns=(used_ns, used_ns), follow_symlinks=False)
