"""Records the holder of each `resume` task's directory: the attempt that last ran in it.

All attempts of such a task share one directory, which belongs to the holder alone. `fetch`, `exec` and `clean`
therefore find nothing for an earlier attempt, unless restoring a snapshot displaced its directory.
"""

import contextlib
import os
import time
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.files.directory_query import LastUse
from taskd.util.system.file_status import path_exists

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class _Holder(Struct, frozen=True, array_like=True):
    attempt: str  # the name that the directory would have without `resume`
    boot_id: str
    fence: str = ""


class DirectoryHolders:
    """One holder record per `resume` directory, stored under its name in `path`. The constructor raises OSError.

    Each record is stored as the target of a symlink. File systems journal a symlink atomically, so it survives a power
    loss even though the supervisor never calls fsync. Its mtime is when the directory was last in use.
    """

    def __init__(self, path: str) -> None:
        """Load the existing holder records."""
        self._path = path
        self._boot_id = BOOT_ID.read_text()[:8] if path_exists(BOOT_ID) else ""
        self._holders: dict[str, _Holder] = {}  # by directory name
        self._names: dict[str, str] = {}  # directory name by attempt
        for link in Path(path).glob("*-*"):
            with contextlib.suppress(OSError, ValueError):
                self._add(link.name, msgspec.json.decode(os.readlink(link), type=_Holder))

    def __contains__(self, name: str) -> bool:
        return name in self._holders

    def resolve_directory(self, attempt: str) -> str:
        """Return the name of the `resume` directory in which `attempt` was the last to run, or else `attempt`
        itself.
        """
        return self._names.get(attempt, attempt)

    def get_holder(self, name: str) -> str | None:
        """Return the name of the attempt that last ran in the `resume` directory `name`, if any."""
        return self._holders[name].attempt if name in self._holders else None

    def last_use(self, name: str) -> LastUse:
        """Return which attempt last ran in a `resume` directory, when, and whether the machine has rebooted since."""
        holder = self._holders[name]
        until_utc = time.time()
        with contextlib.suppress(OSError):
            until_utc = os.lstat(f"{self._path}/{name}").st_mtime
        return LastUse(until_utc, holder.boot_id != self._boot_id, holder.fence)

    def set_holder(self, name: str, attempt: str, fence: str) -> None:
        """Record that `attempt` is the latest attempt to run in the directory `name`, which a `resume` task reuses.

        Only that attempt, the holder, can reach the directory with `fetch`, `exec` or `clean`. The record is stored as
        a symlink's target, because file systems write a symlink atomically, so it survives a power loss without fsync.
        """
        self.remove(name)
        holder = _Holder(attempt, self._boot_id, fence)
        self._add(name, holder)
        with contextlib.suppress(OSError):  # On failure, the task uses its snapshot after a supervisor restart.
            os.makedirs(self._path, 0o700, exist_ok=True)
            os.symlink(msgspec.json.encode(holder), f"{self._path}/{name}")

    def renew(self, name: str) -> None:
        """Record that a `resume` directory is still in use, by updating the mtime that `last_use` reads."""
        with contextlib.suppress(OSError):
            os.utime(f"{self._path}/{name}", follow_symlinks=False)

    def remove(self, name: str) -> None:
        if (holder := self._holders.pop(name, None)) is not None:
            self._names.pop(holder.attempt, None)
            with contextlib.suppress(OSError):
                os.unlink(f"{self._path}/{name}")

    def _add(self, name: str, holder: _Holder) -> None:
        self._holders[name] = holder
        self._names[holder.attempt] = name
