"""Packs the taskd that is running into an archive, for machines that have no internet, git or pip.

The folder of the executable is packed as it is. From an installation by pip or uv, the packages of taskd and of its
dependencies are packed; the other machine unpacks them into a virtual environment of its own Python.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import io
import os
import platform
import shlex
import sys
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement

from taskd.deploy.machine_facts import PYTHON, Survey
from taskd.errors import ConfigError
from taskd.system.subprograms import is_self_contained
from taskd.system.uv_program import find_uv
from taskd.version import VERSION

DISTRIBUTION = "taskd-cluster"
USE_THE_EXECUTABLE = "the executable needs no Python: `make binary` builds it, then use dist/taskd-folder/taskd"
_SITE_PACKAGES = f"lib/{PYTHON}/site-packages"

# A directory gets its name only when it is complete. The variables are set by `Program.unpack_script`.
_UNPACK = """
set -e
umask 022
cd /
mkdir -p "$programs"
partial=$(mktemp -d "$programs/partial.XXXXXX")
trap 'rm -rf "$partial"; rmdir "$programs" 2>/dev/null || true' EXIT
printf '#!/bin/sh\\n' >"$partial/taskd"
chmod 755 "$partial/taskd"
if ! "$partial/taskd" 2>/dev/null; then
    echo "no program can run from $programs: is its file system mounted with noexec?" >&2
    exit 1
fi
[ -z "$python" ] || "$python" -I -m venv --without-pip "$partial"
tar -xzf - --no-same-owner --warning=no-timestamp -C "$partial"
if [ -n "$python" ]; then
    printf '#!/bin/sh\\nexec "%s/bin/python" -P -m taskd "$@"\\n' "$programs/$name" >"$partial/taskd"
    "$partial/bin/python" -I -m compileall -qq -j0 "$partial/lib" || true
fi
chmod 755 "$partial" "$partial/taskd"
sync -f "$partial"
mv -T "$partial" "$programs/$name"
"""


class Program:
    """This taskd, as it is copied. Raises ConfigError if it cannot be copied.

    Attributes:
        name: The name of a copy's directory: the version, and a digest that tells two builds of one version apart.
        size_bytes: The size of a copy.
    """

    def __init__(self) -> None:
        self._files = dict(_files_of_folder() if is_self_contained() else _files_of_packages())
        self.name = f"{VERSION}-{_digest(self._files)}"
        self.size_bytes = sum(path.stat().st_size for path in self._files.values())
        self._archive = b""
        self._lock = threading.Lock()

    def why_unfit(self, machine: Survey, python: str) -> str:
        """Why a copy would not run on a machine that has this Python; empty if it would."""
        glibc = platform.libc_ver()[1]
        if machine.architecture != platform.machine():
            return f"its processor is {machine.architecture}, not {platform.machine()}: install taskd there by hand"
        if _numbers(machine.glibc) < _numbers(glibc):
            return f"its C library is older than glibc {glibc}: run `make binary` on the oldest system, and use that"
        if not python and not is_self_contained():
            return f"it has no {PYTHON}, which this installation of taskd needs. Install that, or {USE_THE_EXECUTABLE}"
        return ""

    def unpack_script(self, programs: str, python: str) -> str:
        """The script that reads `archive` from its standard input, and makes a copy in the directory `programs`."""
        variables = {"programs": programs, "name": self.name, "python": "" if is_self_contained() else python}
        return "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items()) + _UNPACK

    def archive(self) -> bytes:
        """A compressed tar archive. It is made once, also if several threads ask."""
        with self._lock:
            if not self._archive:
                content = io.BytesIO()
                with tarfile.open(fileobj=content, mode="w:gz", compresslevel=1, dereference=True) as archive:
                    for name, path in self._files.items():
                        archive.add(path, name, filter=_readable_by_all)
                self._archive = content.getvalue()
            return self._archive


def _files_of_folder() -> Iterator[tuple[str, Path]]:
    folder = Path(sys.executable).resolve().parent
    libraries = Path(getattr(sys, "_MEIPASS", "")).resolve()
    if libraries.parent != folder:
        raise ConfigError("a service cannot run from the single file: use the same program as a folder, taskd-folder")
    yield "taskd", Path(sys.executable)
    yield from _files_below(libraries, libraries.name)


def _files_of_packages() -> Iterator[tuple[str, Path]]:
    # An editable installation does not list the files of the package, and its other files lead to the checkout.
    yield from _files_below(Path(__file__).parents[1], f"{_SITE_PACKAGES}/taskd")
    yield "bin/uv", Path(find_uv())
    for name, distribution in _distributions().items():
        if distribution.files is None:
            raise ConfigError(f"the package {name} has no list of files to copy; {USE_THE_EXECUTABLE}")
        for file in distribution.files:
            is_wanted = file.parts[0].endswith(".dist-info") if name == DISTRIBUTION else file.parts[0] != ".."
            path = Path(str(file.locate()))
            if is_wanted and path.is_file():
                yield f"{_SITE_PACKAGES}/{file}", path


def _distributions() -> dict[str, importlib.metadata.Distribution]:
    """taskd and all that it needs, with the driver for PostgreSQL if that is installed."""
    found = {}
    wanted = [Requirement(f"{DISTRIBUTION}[postgres]")]
    for requirement in wanted:  # The loop also visits the items that it appends.
        # A checkout in the working directory has metadata of another form, which is not installed.
        candidates = importlib.metadata.distributions(name=requirement.name)
        distribution = next((candidate for candidate in candidates if candidate.read_text("METADATA")), None)
        if distribution is None:
            continue
        found[requirement.name] = distribution
        for needed in map(Requirement, distribution.requires or ()):
            extras = ("", *requirement.extras)
            applies = needed.marker is None or any(needed.marker.evaluate({"extra": extra}) for extra in extras)
            if applies and needed not in wanted:
                wanted.append(needed)
    if DISTRIBUTION not in found:
        raise ConfigError("this taskd is not installed, so it cannot be copied: type `uv tool install .` first")
    return found


def _files_below(directory: Path, name: str) -> Iterator[tuple[str, Path]]:
    for path in directory.rglob("*"):
        if path.is_file():
            yield f"{name}/{path.relative_to(directory)}", path


def _digest(files: dict[str, Path]) -> str:
    """Covers the names of all files, and so the versions of all packages, and the content of taskd's own files."""
    digest = hashlib.sha256()
    for name, path in sorted(files.items()):
        if not name.endswith(".pyc"):
            digest.update(os.fsencode(name))
            if "taskd" in name.split("/"):
                digest.update(path.read_bytes())
    return digest.hexdigest()[:8]


def _readable_by_all(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.mode = 0o755 if member.mode & 0o100 else 0o644
    member.mtime = int(member.mtime)
    return member


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".") if part.isdecimal()]
