"""Inspects this machine's actual and expected mounts, without contacting any network file system."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from functools import cache

MOUNTED = "/proc/self/mountinfo"
CONFIGURED = "/etc/fstab"
# Network file systems whose inode numbers are the same on all machines (unlike sshfs, for example).
_NETWORK_TYPES = ("nfs", "cifs", "smb", "ceph", "lustre", "gpfs", "beegfs", "afs", "fuse.ceph", "fuse.glusterfs")
_AUTOMOUNTER = "autofs"


def type_of(device: int) -> str:
    """Return the type of the file system with this `st_dev`, such as "nfs4", or "" if unknown."""
    if not os.path.exists(MOUNTED):  # not Linux
        return ""
    number = f"{os.major(device)}:{os.minor(device)}"
    return next((kind for its_number, _, kind in _mounted() if its_number == number), "")


@cache  # Clients call this for every task they submit.
def is_on_network(device: int) -> bool:
    """Whether other machines can mount the file system with this `st_dev`, and recognize its directories."""
    return type_of(device).startswith(_NETWORK_TYPES)


def missing_mount(path: str) -> str:
    """Return the unmounted /etc/fstab mount point at or above `path`, or "" if there is none.

    Args:
        path: An absolute path without symlinks.
    """
    return min((point for point in missing_mounts() if f"{path}/".startswith(f"{point}/")), key=len, default="")


def missing_mounts() -> set[str]:
    """Return the boot-time and automount entries in /etc/fstab that are not currently mounted."""
    wanted = {point for point, options in _configured() if "noauto" not in options or "x-systemd.automount" in options}
    if not wanted:
        return set()
    mounted = {point for _, point, kind in _mounted() if kind != _AUTOMOUNTER}
    if not mounted:
        return set()  # The mount table is unreadable.
    return wanted - mounted


def _mounted() -> Iterator[tuple[str, str, str]]:
    """Yield the device number, mount point and type of each mount."""
    for fields in _table(MOUNTED):
        yield fields[2], _unescaped(fields[4]), fields[fields.index("-") + 1]


def _configured() -> Iterator[tuple[str, list[str]]]:
    """Yield the mount point and options of each /etc/fstab entry."""
    for fields in _table(CONFIGURED):
        if len(fields) < 2:
            continue
        device, point = fields[:2]
        options = fields[3] if len(fields) > 3 else ""
        if not device.startswith("#") and point.startswith("/"):
            yield os.path.normpath(_unescaped(point)), options.split(",")


def _table(path: str) -> list[list[str]]:
    try:
        with open(path, "rb") as file:
            return [[os.fsdecode(field) for field in line.split()] for line in file]
    except OSError:
        return []


def _unescaped(field: str) -> str:
    """Decode the octal escapes that mount tables use for spaces and other special characters."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), field)
