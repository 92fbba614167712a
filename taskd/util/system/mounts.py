"""Inspects this machine's actual and expected mounts, without contacting any network file system."""

import os
import re
from collections.abc import Iterator
from functools import cache

MOUNTINFO_PATH = "/proc/self/mountinfo"
FSTAB_PATH = "/etc/fstab"
# Network file systems whose inode numbers are the same on all machines (unlike sshfs, for example).
_NETWORK_TYPES = ("nfs", "cifs", "smb", "ceph", "lustre", "gpfs", "beegfs", "afs", "fuse.ceph", "fuse.glusterfs")
_AUTOMOUNTER = "autofs"


def file_system_type(device: int) -> str:
    """Return the type of the file system with this `st_dev`, such as "nfs4", or "" if unknown."""
    if not os.path.exists(MOUNTINFO_PATH):  # not Linux
        return ""
    device_number = f"{os.major(device)}:{os.minor(device)}"
    return next((mount_type for mount_device, _, mount_type in _read_mounts() if mount_device == device_number), "")


@cache  # Clients call this for every task they submit.
def is_on_network(device: int) -> bool:
    """Whether other machines can mount the file system with this `st_dev`, and recognize its directories."""
    return file_system_type(device).startswith(_NETWORK_TYPES)


def missing_mount(path: str) -> str:
    """Return the unmounted /etc/fstab mount point at or above `path`, or "" if there is none.

    Args:
        path: An absolute path without symlinks.
    """
    return min(
        (mount_point for mount_point in missing_mounts() if f"{path}/".startswith(f"{mount_point}/")),
        key=len,
        default="",
    )


def missing_mounts() -> set[str]:
    """Return the boot-time and automount entries in /etc/fstab that are not currently mounted."""
    expected = {
        mount_point
        for mount_point, options in _read_fstab()
        if "noauto" not in options or "x-systemd.automount" in options
    }
    if not expected:
        return set()
    mounted = {mount_point for _, mount_point, mount_type in _read_mounts() if mount_type != _AUTOMOUNTER}
    if not mounted:
        return set()  # The mount table is unreadable.
    return expected - mounted


def _read_mounts() -> Iterator[tuple[str, str, str]]:
    """Yield the device number, mount point and type of each mount."""
    for fields in _read_table(MOUNTINFO_PATH):
        yield fields[2], _unescape(fields[4]), fields[fields.index("-") + 1]


def _read_fstab() -> Iterator[tuple[str, list[str]]]:
    """Yield the mount point and options of each /etc/fstab entry."""
    for fields in _read_table(FSTAB_PATH):
        if len(fields) < 2:
            continue
        device, mount_point = fields[:2]
        options = fields[3] if len(fields) > 3 else ""
        if not device.startswith("#") and mount_point.startswith("/"):
            yield os.path.normpath(_unescape(mount_point)), options.split(",")


def _read_table(path: str) -> list[list[str]]:
    """Return the whitespace-separated fields of each line of a mount table, or [] if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return [[os.fsdecode(field) for field in line.split()] for line in file]
    except OSError:
        return []


def _unescape(field: str) -> str:
    """Decode the octal escapes that mount tables use for spaces and other special characters."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)
