"""Finds the program uv, which resolves and installs the packages of projects. It is installed with taskd."""

from __future__ import annotations

import glob
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from taskd.errors import InvalidRequest

# uv looks for these names in its working directory and in all directories above. Each can make it run a program.
_FOUND_UPWARDS = ("uv.toml", "pyproject.toml", ".python-version", ".python-versions", ".venv", "pyvenv.cfg")
SYSTEM_CERTIFICATES = ("/etc/ssl/certs/*", "/etc/ssl/*.pem", "/etc/pki/tls/certs/*")  # patterns, for Linux


def uv_variables() -> dict[str, str]:
    """The environment variables with which taskd runs uv."""
    variables = {"UV_NO_PROGRESS": "1", "NO_COLOR": "1"}
    # uv trusts only its own list of certificates by default. Indexes and proxies in a LAN are signed by others.
    # If uv is told to use those of a system that has none, it fails, even when it needs no network.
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
    if named := variables.get("UV_CONFIG_FILE"):
        files.append(Path(named))
    return files


def user_config_directory(variables: Mapping[str, str]) -> Path:
    """Return the directory below which uv and pip keep a user's configuration, given their environment."""
    home = Path(variables.get("HOME") or os.path.expanduser("~"))
    return Path(variables.get("APPDATA" if sys.platform == "win32" else "XDG_CONFIG_HOME") or home / ".config")


def refuse_foreign_files(directory: Path, owner_uid: int, inputs: Iterable[Path] = ()) -> None:
    """Raise InvalidRequest if uv, started in `directory` with these input files, could obey a file of another user.

    The files of this user, of root and of `owner_uid` are trusted. On Windows all files are.
    """
    if sys.platform == "win32":
        return
    places = [place for start in (directory, directory.resolve()) for place in (start, *start.parents)]
    for path in (*inputs, *(place / name for place in dict.fromkeys(places) for name in _FOUND_UPWARDS)):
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
    """The path of uv. Raises FileNotFoundError."""
    if unpacked := getattr(sys, "_MEIPASS", ""):  # This is the self-contained executable.
        return os.path.join(unpacked, "uv")
    try:
        from uv import find_uv_bin  # noqa: PLC0415  # The executable does not contain this module.
    except ImportError:
        raise FileNotFoundError("the package uv is missing: install taskd again, with its dependencies") from None
    return find_uv_bin()
