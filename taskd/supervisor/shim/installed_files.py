"""Describes the files that the packages of a virtual environment have installed, so that a change is noticed.

Each package lists its files in RECORD: see "Recording installed projects" in the Python Packaging User Guide. Further
files inside a package do not count, because programs write caches there.
"""

from __future__ import annotations

import base64
import csv
import glob
import hashlib
import os
import re
import stat
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from taskd.supervisor.shim.checked_copy import Description, checksum_of
from taskd.supervisor.shim.task_files import read_if_possible

_TOPS = ("pyvenv.cfg", "bin/*", "lib/*/site-packages/*")  # patterns of the names that decide what a program finds
_ORIGIN_BYTES_MAX = 1 << 16
_OF_CONDA = "conda-meta/python-packages"
_LIST_BYTES_MAX = 1 << 20


class _ListedFile(NamedTuple):
    info: str  # the path of its package's .dist-info directory
    path: str
    digest: str  # as listed, such as "sha256=…"; may be empty
    size: str  # as listed; may be empty
    status: os.stat_result | None  # None: the file is missing.


def describe(environment: str, *, without_local: bool) -> Description:
    """Checksums of the installed files, which change if a file is changed, or a program, module or .pth file is added.

    `without_local` leaves out the packages that were installed from a directory. Raises OSError, also if the
    environment's Python is gone.
    """
    os.stat(f"{environment}/bin/python")
    files = list(_listed_files(environment))
    left_out = set(_local_infos(environment)) if without_local else set()
    checksums = [checksum_of(file.path, file.status) for file in files if file.status and file.info not in left_out]
    listed = {_top_of(file) for file in files}
    tops = [path for pattern in _TOPS for path in glob.glob(f"{glob.escape(environment)}/{pattern}")]
    unlisted = [path for path in tops if path not in listed]
    others = [checksum_of(path, os.lstat(path)) for path in unlisted if not path.endswith("/__pycache__")]
    return Description(len(checksums), sum(checksums), sum(others))


def _top_of(file: _ListedFile) -> str:
    """The file, or its directory in site-packages."""
    site_packages = os.path.dirname(file.info)
    top = file.path[len(site_packages) + 1 :].partition("/")[0]
    return os.path.normpath(file.path) if top == ".." else f"{site_packages}/{top}"


def local_packages(environment: str) -> list[str]:
    """The names of the packages that were installed from a directory. Raises OSError."""
    return sorted(map(_name_of, _local_infos(environment)))


def local_files(environment: str) -> set[str]:
    """The paths of the files of these packages. Raises OSError."""
    files = (file for info in _local_infos(environment) for file in _files_of(info))
    return {os.path.normpath(file.path) for file in files}


def _local_infos(environment: str) -> Iterator[str]:
    infos = _infos(environment)
    return (info for info in infos if b'"dir_info"' in read_if_possible(f"{info}/direct_url.json", _ORIGIN_BYTES_MAX))


def _infos(environment: str) -> Iterator[str]:
    """The .dist-info directories that uv has installed here. Those of conda describe the machine that built them."""
    built = _of_conda(environment)
    for record in glob.glob(f"{glob.escape(environment)}/lib/*/site-packages/*.dist-info/RECORD"):
        info = os.path.dirname(record)
        if os.path.basename(info) not in built and not os.path.islink(info.rpartition("/site-packages/")[0]):
            yield info


def record_conda_packages(environment: str) -> None:
    """Call this before uv adds packages to a conda environment. Raises OSError."""
    infos = glob.glob("lib/*/site-packages/*.dist-info", root_dir=environment)
    Path(environment, _OF_CONDA).write_bytes(b"\n".join(os.fsencode(os.path.basename(info)) for info in infos))


def _of_conda(environment: str) -> set[str]:
    return set(os.fsdecode(read_if_possible(f"{environment}/{_OF_CONDA}", _LIST_BYTES_MAX)).split("\n"))


def _name_of(info: str) -> str:
    return os.path.basename(info).partition("-")[0]


def damaged_packages(environment: str) -> list[str]:
    """The packages that lack a file, or have another one than they list. Raises OSError."""
    files = list(_listed_files(environment))
    unpacked_ns = {info: _modified_ns(f"{info}/METADATA") for info in {file.info for file in files}}
    # Two packages may install the same file, and then one of them lists another content.
    intact = {file.path for file in files if _is_intact(file, unpacked_ns[file.info])}
    return sorted({_name_of(file.info) for file in files if file.path not in intact})


def unrelated_packages(environment: str, modules: Mapping[str, Collection[str]]) -> list[str]:
    """The packages that have none of the digests that `modules` has for their name. Raises OSError."""
    found = []
    for info in _infos(environment):
        name = re.sub(r"[-_.]+", "-", _name_of(info)).lower()
        record = Path(info, "RECORD").read_text("utf-8", "replace")
        if name in modules and not any(digest in record for digest in modules[name]):
            found.append(name)
    return found


def _modified_ns(path: str) -> int:
    return os.stat(path).st_mtime_ns if os.path.exists(path) else 0


def _is_intact(file: _ListedFile, unpacked_ns: int) -> bool:
    """An environment has hard links to uv's cache, so a task that writes into a file changes the cache too. Such a file
    is newer than the rest of its package, and only then is its content read."""
    if file.status is None or file.size not in ("", str(file.status.st_size)) or not file.status.st_mode & stat.S_IRUSR:
        return False
    algorithm, _, listed = file.digest.partition("=")
    if algorithm != "sha256" or file.status.st_mtime_ns <= unpacked_ns:
        return True
    with open(file.path, "rb") as content:
        digest = hashlib.file_digest(content, "sha256").digest()
    return listed.rstrip("=") in (base64.urlsafe_b64encode(digest).decode().rstrip("="), digest.hex())


def _listed_files(environment: str) -> Iterator[_ListedFile]:
    return (file for info in _infos(environment) for file in _files_of(info))


def _files_of(info: str) -> Iterator[_ListedFile]:
    site_packages = os.path.dirname(info)
    with open(f"{info}/RECORD", encoding="utf-8", errors="surrogateescape", newline="") as file:
        try:
            rows = [row for row in csv.reader(file) if len(row) == 3]
        except csv.Error:
            return
    for name, digest, size in rows:
        if name.endswith(".pyc"):
            continue
        path = f"{site_packages}/{name}"
        try:
            status = os.stat(path)
        except (FileNotFoundError, NotADirectoryError, ValueError):
            status = None
        yield _ListedFile(info, path, digest, size, status)
