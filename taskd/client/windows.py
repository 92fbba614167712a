"""Windows client support: paths meant for workers, names of fetched files, and Ctrl-C."""

import os
import re
import sys
import unicodedata
from pathlib import PureWindowsPath

from taskd.errors import InvalidRequest

IS_WINDOWS = sys.platform == "win32"
# Ctrl-C does not interrupt a socket wait on Windows. Elsewhere it does not if it arrives just before the wait, or in
# another thread. Python notices it between two waits of this length.
WAIT_STEP_S = 0.2

# These rules are from Microsoft's "Naming Files, Paths, and Namespaces". A colon names a drive or a data stream.
_FORBIDDEN = re.compile(r'[\\:*?"<>|\x00-\x1f]')
_DEVICE = re.compile(r"(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE)


def worker_path(path: str, field: str) -> str:
    """Convert a local path or pattern to the form used on workers. Raises InvalidRequest if it has a drive."""
    if not IS_WINDOWS:
        return path
    if PureWindowsPath(path).drive:
        raise InvalidRequest(
            f"{path} is on this computer, but workers run Linux: specify a path in the task's directory", field=field
        )
    return str(path).replace("\\", "/")


def invalid_name_reason(name: str, directory: str) -> str:
    """Return why Windows cannot safely create the archive member `name` in `directory`, or "" if it can."""
    if match := _FORBIDDEN.search(name):
        return f"Windows does not allow {match[0]!r} in a name"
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


def fold_path(path: str) -> str:
    """Normalize a path so that those that macOS or Windows may treat as equal, such as a.txt and A.txt, match."""
    return unicodedata.normalize("NFD", path).casefold()


def _is_short_name(name: str, directory: str) -> bool:
    """Whether this is a file's 8.3 short name, such as GIT~1 for .git."""
    if "~" not in name or not os.path.lexists(os.path.join(directory, name)):
        return False
    return name.casefold() not in map(str.casefold, os.listdir(directory))
