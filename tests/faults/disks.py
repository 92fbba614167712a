"""Disk and file faults. Paths are relative to a machine's state directory."""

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

from tests.faults.fault import Fault, FaultWrapper, OnMachine
from tests.faults.lab import HEALTHY_WORKER, LEADER, STANDBY, WORKER, Lab, run, run_or_skip
from tests.faults.processes import stopped
from tests.support.cluster import eventually
from tests.support.replicas import wipe

MIB = 1 << 20
DISK_BYTES = 512 * MIB  # taskd requires 256 MiB of free space.
DATA_CHECK_S = 60.0  # Unpacked data is checked at most this often.


@dataclass
class _AtPath(OnMachine):
    path: str

    def directory(self, lab: Lab) -> Path:
        return lab.directory / self.machine / self.path

    def matching_paths(self, lab: Lab) -> list[Path]:
        """Return the paths that match the glob `path`. At least one must exist."""
        found = sorted((lab.directory / self.machine).glob(self.path))
        assert found, f"{self.machine} has no {self.path}"
        return found

    def mount_point(self, lab: Lab) -> Path:
        """Create and return the directory. Anything mounted on it is unmounted after the cell."""
        directory = self.directory(lab)
        directory.mkdir(parents=True, exist_ok=True)
        lab.cleanup.callback(subprocess.run, ["umount", "--lazy", "--quiet", directory], check=False)
        return directory


# -- Disks -------------------------------------------------------------------------------------------------------------


@dataclass
class Full(_AtPath):
    """The directory is a separate file system that another program fills up. The repair frees that space."""

    free_bytes: int = 0

    def prepare(self, lab: Lab) -> None:
        lab.settings[self.machine]["TASKD_SCHEDULER_FREE_DISK_MIN_BYTES"] = "256MiB"
        run_or_skip("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=711", "tmpfs", self.mount_point(lab))

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        directory = self.directory(lab)
        filler = os.open(directory, os.O_TMPFILE | os.O_WRONLY)  # Unnamed, so taskd cannot delete it.
        try:
            while (surplus_bytes := shutil.disk_usage(directory).free - self.free_bytes) > 0:
                with suppress(OSError):  # taskd used some of the space in the meantime.
                    os.posix_fallocate(filler, os.fstat(filler).st_size, surplus_bytes)
            yield
        finally:
            os.close(filler)


@dataclass
class Hanging(_AtPath):
    """The directory is on a file system whose server hangs, as NFS can: every read and write blocks."""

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
            pytest.skip("cannot mount FUSE here")

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with stopped([self._server.pid]):
            yield


@dataclass
class ReadOnly(_AtPath):
    """Nothing can be created in the directory until the repair. Files that are already open can still be written."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        (directory,) = self.matching_paths(lab)
        run_or_skip("mount", "--bind", "-o", "ro", directory, directory)
        try:
            yield
        finally:
            run("umount", "--lazy", directory)


@dataclass
class DiskError(_AtPath):
    """The directory is an ext4 file system that an error makes read-only, even for open files. The repair is a
    reboot.
    """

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
            # Mount a copy, because another process's mount namespace may keep the broken file system alive.
            run("cp", "--sparse=always", lab.directory / "disk", lab.directory / "repaired")
            run("mount", "-o", "loop", lab.directory / "repaired", directory)


# -- Files -------------------------------------------------------------------------------------------------------------


@dataclass
class Deleted(_AtPath):
    """Files matching `path` are deleted, as by a tmp cleaner. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        subprocess.run(["rm", "-rf", *self.matching_paths(lab)], check=False)  # taskd may add files concurrently.
        yield


@dataclass
class Overwritten(_AtPath):
    """A few bytes in the middle of each file matching `path` are corrupted. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        for file in self.matching_paths(lab):
            overwrite(file)
        yield


@dataclass
class Truncated(_AtPath):
    """Each file matching `path` is truncated to half its size. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        for file in self.matching_paths(lab):
            os.truncate(file, file.stat().st_size // 2)
        yield


@dataclass
class Scrambled(_AtPath):
    """Each file that matches `path` is filled with random bytes. There is no repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        for file in self.matching_paths(lab):
            with file.open("r+b") as opened:
                opened.write(os.urandom(file.stat().st_size))
        yield


@dataclass
class MovedAway(_AtPath):
    """The file at `path` is renamed. The repair moves it back, unless taskd has recreated it."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        (path,) = self.matching_paths(lab)
        away = path.rename(path.with_name("away"))
        yield
        if not path.exists():
            away.rename(path)


@dataclass
class ThenRestarted(FaultWrapper):
    """Applies the wrapped fault and then restarts the daemon, so that it hits the fault at startup."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            lab.restart(*self.machines)
            yield


@dataclass
class UntilRestarted(FaultWrapper):
    """Applies the wrapped fault on a machine without a service manager: only the repair restarts an exited daemon."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        lab.without_auto_restart.update(self.machines)
        with self.fault.active(lab):
            yield
        lab.without_auto_restart.clear()


@dataclass
class UntilReboot(FaultWrapper):
    """Applies the wrapped fault. The repair includes a reboot."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            yield
        with lab.switched_off(*self.machines):
            pass


@dataclass
class UntilNewDisk(FaultWrapper):
    """Applies the wrapped fault. The repair restarts the daemon with an empty state directory."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            yield
        with lab.switched_off(*self.machines):
            wipe(lab.daemon(*self.machines))


@dataclass
class AfterDataCheckInterval(FaultWrapper):
    """Applies the wrapped fault and waits until taskd's last check of unpacked data has expired."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            time.sleep(DATA_CHECK_S + 1)
            yield


# -- The file store ----------------------------------------------------------------------------------------------------


@dataclass
class StoreOverLimit(OnMachine):
    """The file store exceeds `files_max`. The repair raises that setting."""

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
    """Archives are corrupted on these schedulers, and no worker has them cached. The repair restores a backup."""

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
