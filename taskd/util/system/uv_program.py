"""Locates and configures uv, which is installed with taskd and resolves and installs project dependencies."""

import glob
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from taskd.errors import InvalidRequest

# uv searches its working directory and all ancestors for these files. Each one can make it run a program.
_DISCOVERED_FILE_NAMES = ("uv.toml", "pyproject.toml", ".python-version", ".python-versions", ".venv", "pyvenv.cfg")
SYSTEM_CERTIFICATES = ("/etc/ssl/certs/*", "/etc/ssl/*.pem", "/etc/pki/tls/certs/*")  # glob patterns, for Linux


def uv_variables() -> dict[str, str]:
    """Return the environment variables that taskd sets for uv."""
    variables = {"UV_NO_PROGRESS": "1", "NO_COLOR": "1"}
    # By default uv trusts only its bundled certificates, but LAN indexes and proxies use other CAs. If told to use
    # system certificates on a system that has none, uv fails even when it needs no network.
    if sys.platform != "linux" or any(map(glob.glob, SYSTEM_CERTIFICATES)):
        variables["UV_SYSTEM_CERTS"] = "1"
    return variables


def uv_config_files(variables: Mapping[str, str]) -> list[Path]:
    """Return the paths at which uv looks for user-level, system-level and explicitly named configuration.

    `variables` is uv's environment. The files need not exist. Source: "Configuration files" in uv's documentation.
    """
    user = str(user_config_directory(variables))
    system = (variables.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":")
    files = [Path(directory, "uv", "uv.toml") for directory in (user, *system, "/etc")]
    if explicit_file := variables.get("UV_CONFIG_FILE"):
        files.append(Path(explicit_file))
    return files


def user_config_directory(variables: Mapping[str, str]) -> Path:
    """Return the base directory of uv's and pip's per-user configuration, given their environment."""
    home = Path(variables.get("HOME") or os.path.expanduser("~"))
    return Path(variables.get("APPDATA" if sys.platform == "win32" else "XDG_CONFIG_HOME") or home / ".config")


def reject_untrusted_files(directory: Path, owner_uid: int, inputs: Iterable[Path] = ()) -> None:
    """Raise InvalidRequest if uv, run in `directory` with these inputs, could be influenced by another user's file.

    Files owned by this user, root or `owner_uid` are trusted. On Windows, all files are trusted.
    """
    if sys.platform == "win32":
        return
    ancestors = [ancestor for start in (directory, directory.resolve()) for ancestor in (start, *start.parents)]
    for path in (
        *inputs,
        *(ancestor / name for ancestor in dict.fromkeys(ancestors) for name in _DISCOVERED_FILE_NAMES),
    ):
        try:
            owners = {path.lstat().st_uid, path.stat().st_uid}
        except OSError:
            continue  # uv cannot read this file either.
        if owners - {0, os.geteuid(), owner_uid}:
            raise InvalidRequest(
                f"{path} belongs to another user, and could make uv run that user's programs: "
                f"have it removed, or use a directory outside of {path.parent}"
            )


def find_uv() -> str:
    """Return the path of the uv executable. Raises FileNotFoundError."""
    if bundle_directory := getattr(sys, "_MEIPASS", ""):  # This is the self-contained executable.
        return os.path.join(bundle_directory, "uv")
    try:
        from uv import find_uv_bin  # noqa: PLC0415  # The executable does not contain this module.
    except ImportError:
        raise FileNotFoundError("the package uv is missing: install taskd again, with its dependencies") from None
    return find_uv_bin()
