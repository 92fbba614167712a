"""What differs for a client on Windows: paths that are meant for workers, names of fetched files, and Ctrl-C."""

from __future__ import annotations

import os
import re
import sys
import unicodedata
from pathlib import PureWindowsPath

from taskd.errors import InvalidRequest

IS_WINDOWS = sys.platform == "win32"
# Ctrl-C does not interrupt a wait for a socket on Windows. Elsewhere it does not if it arrives just before the wait, or
# in another thread. Python notices it between two waits of this length.
WAIT_STEP_S = 0.2

# These rules are from Microsoft's "Naming Files, Paths, and Namespaces". A colon names a drive or a data stream.
_FORBIDDEN = re.compile(r'[\\:*?"<>|\x00-\x1f]')
_DEVICE = re.compile(r"(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE)


def worker_path(path: str, field: str) -> str:
    """A path or pattern that was typed here, in the form for a worker. Raises InvalidRequest if it has a drive."""
    if not IS_WINDOWS:
        return path
    if PureWindowsPath(path).drive:
        raise InvalidRequest(
            f"{path} is on this computer, but workers run Linux: give a path in the task's directory", field=field
        )
    return str(path).replace("\\", "/")


def why_invalid(name: str, directory: str) -> str:
    """Why Windows would not write a name from an archive to a file of this name in `directory`; empty if it would."""
    if found := _FORBIDDEN.search(name):
        return f"Windows does not allow {found[0]!r} in a name"
    parent = directory
    for part in name.split("/"):
        if part.endswith((".", " ")):
            return "Windows does not allow a dot or a space at the end of a name"
        if _DEVICE.fullmatch(part):
            return f"{part} is a device on Windows"
        if _is_short_name(part, parent):
            return f"{part} is the short name of another file"
        parent = os.path.join(parent, part)
    return ""


def folded(path: str) -> str:
    """A form that is equal for paths that macOS or Windows may take for the same, such as a.txt and A.txt."""
    return unicodedata.normalize("NFD", path).casefold()


def _is_short_name(name: str, directory: str) -> bool:
    """Whether this is the second name that Windows gives to a file, such as GIT~1 for .git."""
    if "~" not in name or not os.path.lexists(os.path.join(directory, name)):
        return False
    return name.casefold() not in map(str.casefold, os.listdir(directory))
