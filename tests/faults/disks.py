"""Faults of disks, and of the files on them. Paths are relative to the state directory of a machine."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.faults.fault import Around, Fault, OnMachine
from tests.faults.lab import HEALTHY_WORKER, LEADER, STANDBY, WORKER, Lab, run, run_or_skip
from tests.faults.processes import stopped
from tests.support.cluster import eventually
from tests.support.replicas import wipe

MIB = 1 << 20
DISK_BYTES = 512 * MIB  # taskd wants 256 MiB to stay free.
DATA_CHECK_S = 60.0  # Unpacked data is checked at most this often.


@dataclass
class _AtPath(OnMachine):
    path: str

    def directory(self, lab: Lab) -> Path:
        return lab.directory / self.machine / self.path

    def found(self, lab: Lab) -> list[Path]:
        """What matches `path` as a pattern."""
        found = sorted((lab.directory / self.machine).glob(self.path))
        assert found, f"{self.machine} has no {self.path}"
        return found

    def mount_point(self, lab: Lab) -> Path:
        """Make the directory. What is mounted there is unmounted after the cell."""
        directory = self.directory(lab)
        directory.mkdir(parents=True, exist_ok=True)
        lab.cleanup.callback(subprocess.run, ["umount", "--lazy", "--quiet", directory], check=False)
        return directory


# -- Disks -------------------------------------------------------------------------------------------------------------


@dataclass
class Full(_AtPath):
    """The directory is a disk of its own, which another program fills. The repair frees that space."""

    free_bytes: int = 0

    def prepare(self, lab: Lab) -> None:
        lab.settings[self.machine]["TASKD_SCHEDULER_FREE_DISK_MIN_BYTES"] = "256MiB"
        run_or_skip("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=711", "tmpfs", self.mount_point(lab))

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        directory = self.directory(lab)
        filler = os.open(directory, os.O_TMPFILE | os.O_WRONLY)  # It has no name, so taskd cannot delete it.
        try:
            while (surplus_bytes := shutil.disk_usage(directory).free - self.free_bytes) > 0:
                with suppress(OSError):  # taskd has taken some of the space meanwhile.
                    os.posix_fallocate(filler, os.fstat(filler).st_size, surplus_bytes)
            yield
        finally:
            os.close(filler)


@dataclass
class Hanging(_AtPath):
    """The directory is on a file system whose server stands still, as with NFS: every read and write waits."""

    def prepare(self, lab: Lab) -> None:
        if shutil.which("bindfs") is None or not os.access("/dev/fuse", os.W_OK):
            pytest.skip("needs /dev/fuse and bindfs: apt install bindfs")
        directory = self.mount_point(lab)
        exported = lab.directory / "exported"
        exported.mkdir(mode=0o711)
        self._server = lab.cleanup.enter_context(subprocess.Popen(["bindfs", "-f", exported, directory]))
        lab.cleanup.callback(self._server.kill)
        eventually(lambda: directory.is_mount() or self._server.poll() is not None)
        if not directory.is_mount():
            pytest.skip("no FUSE can be mounted here")

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with stopped([self._server.pid]):
            yield


@dataclass
class ReadOnly(_AtPath):
    """Nothing can be created in the directory until the repair. Files that are already open can still be written."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        (directory,) = self.found(lab)
        run_or_skip("mount", "--bind", "-o", "ro", directory, directory)
        try:
            yield
        finally:
            run("umount", "--lazy", directory)


@dataclass
class DiskError(_AtPath):
    """The directory is an ext4 that becomes read-only after an error, also for open files. The repair is a reboot."""

    def prepare(self, lab: Lab) -> None:
        image = lab.directory / "disk"
        run_or_skip("mkfs.ext4", "-q", "-m", "0", image, f"{DISK_BYTES // MIB}M")
        run_or_skip("mount", "-o", "loop,errors=remount-ro", image, self.mount_point(lab))

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        directory = self.directory(lab)
        device = directory.stat().st_dev
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
        Path(f"/sys/fs/ext4/{name}/trigger_fs_error").write_text("a test of taskd")
        yield
        with lab.switched_off(self.machine):
            run("umount", "--lazy", directory)
            # A copy, because the mount namespace of some other process may keep the broken file system alive.
            run("cp", "--sparse=always", lab.directory / "disk", lab.directory / "repaired")
            run("mount", "-o", "loop", lab.directory / "repaired", directory)


# -- Files -------------------------------------------------------------------------------------------------------------


@dataclass
class Deleted(_AtPath):
    """What matches `path` is deleted, as by a cleaner of old files. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        subprocess.run(["rm", "-rf", *self.found(lab)], check=False)  # taskd may add files meanwhile.
        yield


@dataclass
class Overwritten(_AtPath):
    """Some bytes change in the middle of each file that matches `path`. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        for file in self.found(lab):
            overwrite(file)
        yield


@dataclass
class CutShort(_AtPath):
    """Each file that matches `path` loses its second half. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        for file in self.found(lab):
            os.truncate(file, file.stat().st_size // 2)
        yield


@dataclass
class Scrambled(_AtPath):
    """Each file that matches `path` is filled with random bytes. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        for file in self.found(lab):
            with file.open("r+b") as opened:
                opened.write(os.urandom(file.stat().st_size))
        yield


@dataclass
class MovedAway(_AtPath):
    """The repair puts it back, unless taskd has made a new one."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        (path,) = self.found(lab)
        away = path.rename(path.with_name("away"))
        yield
        if not path.exists():
            away.rename(path)


@dataclass
class ThenRestarted(Around):
    """Another fault, which the daemon meets when it starts."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            lab.restart(*self.machines)
            yield


@dataclass
class UntilRestarted(Around):
    """Another fault, on a machine without a service manager: a daemon that ends is started again only by the repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        lab.started_by_hand.update(self.machines)
        with self.fault.active(lab):
            yield
        lab.started_by_hand.clear()


@dataclass
class UntilReboot(Around):
    """Another fault. The repair is a reboot."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            yield
        with lab.switched_off(*self.machines):
            pass


@dataclass
class UntilNewDisk(Around):
    """Another fault. The repair is to start the daemon with an empty directory."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            yield
        with lab.switched_off(*self.machines):
            wipe(lab.daemon(*self.machines))


@dataclass
class AMinuteAgo(Around):
    """Another fault, which is older than the time for which taskd trusts unpacked data."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            time.sleep(DATA_CHECK_S + 1)
            yield


# -- The file store ----------------------------------------------------------------------------------------------------


@dataclass
class StoreAtItsLimit(OnMachine):
    """The file store has more than `files_max`. The repair raises that setting."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        self._reload(lab, '[node]\nfiles_max = "1MiB"')
        yield
        self._reload(lab, "")

    def _reload(self, lab: Lab, toml: str) -> None:
        lab.configure(self.machine, toml)
        os.kill(lab.pid(self.machine), signal.SIGHUP)


@dataclass
class StoredArchivesDamaged(Fault):
    """Archives are damaged on these schedulers, and no worker has a copy. The repair restores them from a backup."""

    schedulers: tuple[str, ...] = (LEADER, STANDBY)

    @property
    def machines(self) -> tuple[str, ...]:
        return self.schedulers

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        stores = [lab.directory / machine / "scheduler/files" for machine in self.schedulers]
        backup = {file: file.read_bytes() for store in stores for file in store.iterdir()}
        assert backup
        for file in backup:
            overwrite(file)
        for machine in (WORKER, HEALTHY_WORKER):
            for file in (lab.directory / machine / "worker/files").iterdir():
                file.unlink()
        yield
        for file, content in backup.items():
            file.write_bytes(content)


def overwrite(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.seek(file.stat().st_size // 2)
        opened.write(b"damage")
