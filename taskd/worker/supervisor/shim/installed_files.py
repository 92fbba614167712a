"""Fingerprints the files installed in a virtual environment, so that modifications are detected.

Each package lists its files in RECORD: see "Recording installed projects" in the Python Packaging User Guide. Unlisted
files inside a package are ignored, because programs write caches there.

A local package is one that was installed from a directory in the project.
"""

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

from taskd.worker.supervisor.shim.checked_copy import TreeFingerprint, metadata_checksum
from taskd.worker.supervisor.shim.task_files import read_if_possible

# Paths that determine what a program can run or import.
_TOP_LEVEL_PATTERNS = ("pyvenv.cfg", "bin/*", "lib/*/site-packages/*")
_DIRECT_URL_BYTES_MAX = 1 << 16
_CONDA_PACKAGES_FILE = "conda-meta/python-packages"
_LIST_BYTES_MAX = 1 << 20


class _ListedFile(NamedTuple):
    dist_info: str  # the path of its package's .dist-info directory
    path: str
    digest: str  # as listed, such as "sha256=…"; may be empty
    size: str  # as listed; may be empty
    status: os.stat_result | None  # None: the file is missing.


def fingerprint_environment(environment: str, *, exclude_local: bool) -> TreeFingerprint:
    """Return a fingerprint that changes if an installed file changes or a program, module or .pth file is added.

    `exclude_local` ignores packages installed from a directory. Raises OSError, including if the environment's Python
    is gone.
    """
    os.stat(f"{environment}/bin/python")
    files = list(_listed_files(environment))
    excluded = set(_local_dist_infos(environment)) if exclude_local else set()
    checksums = [
        metadata_checksum(file.path, file.status) for file in files if file.status and file.dist_info not in excluded
    ]
    listed = {_top_level_path(file) for file in files}
    top_level_paths = [
        path for pattern in _TOP_LEVEL_PATTERNS for path in glob.glob(f"{glob.escape(environment)}/{pattern}")
    ]
    unlisted = [path for path in top_level_paths if path not in listed]
    unlisted_checksums = [
        metadata_checksum(path, os.lstat(path)) for path in unlisted if not path.endswith("/__pycache__")
    ]
    return TreeFingerprint(len(checksums), sum(checksums), sum(unlisted_checksums))


def _top_level_path(file: _ListedFile) -> str:
    """Return the top-level module or directory in site-packages that contains a file, or its own path if outside."""
    site_packages = os.path.dirname(file.dist_info)
    top_level_name = file.path[len(site_packages) + 1 :].partition("/")[0]
    return os.path.normpath(file.path) if top_level_name == ".." else f"{site_packages}/{top_level_name}"


def local_packages(environment: str) -> list[str]:
    """Return the names of the packages installed from a directory. Raises OSError."""
    return sorted(map(_package_name, _local_dist_infos(environment)))


def local_files(environment: str) -> set[str]:
    """Return the paths of all files of the packages installed from a directory. Raises OSError."""
    files = (file for dist_info in _local_dist_infos(environment) for file in _read_record(dist_info))
    return {os.path.normpath(file.path) for file in files}


def _local_dist_infos(environment: str) -> Iterator[str]:
    """Yield the .dist-info directories of local packages, which have `dir_info` in their direct_url.json."""
    dist_infos = _uv_dist_infos(environment)
    return (
        dist_info
        for dist_info in dist_infos
        if b'"dir_info"' in read_if_possible(f"{dist_info}/direct_url.json", _DIRECT_URL_BYTES_MAX)
    )


def _uv_dist_infos(environment: str) -> Iterator[str]:
    """Yield the .dist-info directories of the packages installed by uv.

    Conda packages are skipped, because their RECORD files describe the machine that built them.
    """
    conda_names = _conda_info_names(environment)
    for record in glob.glob(f"{glob.escape(environment)}/lib/*/site-packages/*.dist-info/RECORD"):
        dist_info = os.path.dirname(record)
        if os.path.basename(dist_info) not in conda_names and not os.path.islink(
            dist_info.rpartition("/site-packages/")[0]
        ):
            yield dist_info


def record_conda_packages(environment: str) -> None:
    """Record the Python packages installed by conda, to distinguish them from those uv adds. Raises OSError."""
    dist_infos = glob.glob("lib/*/site-packages/*.dist-info", root_dir=environment)
    Path(environment, _CONDA_PACKAGES_FILE).write_bytes(
        b"\n".join(os.fsencode(os.path.basename(dist_info)) for dist_info in dist_infos)
    )


def _conda_info_names(environment: str) -> set[str]:
    """Return the .dist-info directory names saved by `record_conda_packages`."""
    return set(os.fsdecode(read_if_possible(f"{environment}/{_CONDA_PACKAGES_FILE}", _LIST_BYTES_MAX)).split("\n"))


def _package_name(dist_info: str) -> str:
    return os.path.basename(dist_info).partition("-")[0]


def corrupt_packages(environment: str) -> list[str]:
    """Return the packages that have a file that is missing or differs from their RECORD. Raises OSError."""
    files = list(_listed_files(environment))
    unpacked_ns = {dist_info: _modified_ns(f"{dist_info}/METADATA") for dist_info in {file.dist_info for file in files}}
    # Two packages may install the same file, in which case one of them lists different content.
    intact = {file.path for file in files if _is_intact(file, unpacked_ns[file.dist_info])}
    return sorted({_package_name(file.dist_info) for file in files if file.path not in intact})


def unrelated_packages(environment: str, modules: Mapping[str, Collection[str]]) -> list[str]:
    """Return the installed packages that have the same name as one of the user's, but entirely different files.

    This detects an index that supplied the wrong package. `modules` maps package names to digests of the files in the
    user's own environment. Raises OSError.
    """
    unrelated = []
    for dist_info in _uv_dist_infos(environment):
        name = re.sub(r"[-_.]+", "-", _package_name(dist_info)).lower()
        record = Path(dist_info, "RECORD").read_text("utf-8", "replace")
        if name in modules and not any(digest in record for digest in modules[name]):
            unrelated.append(name)
    return unrelated


def _modified_ns(path: str) -> int:
    return os.stat(path).st_mtime_ns if os.path.exists(path) else 0


def _is_intact(file: _ListedFile, unpacked_ns: int) -> bool:
    """Whether a file is readable and has the size and digest that its package lists.

    Environments hard-link to uv's cache, so a task that writes to a file corrupts the cache too. Such a file is newer
    than `unpacked_ns`, when its package was unpacked, so only those files are hashed.
    """
    if file.status is None or file.size not in ("", str(file.status.st_size)) or not file.status.st_mode & stat.S_IRUSR:
        return False
    algorithm, _, listed = file.digest.partition("=")
    if algorithm != "sha256" or file.status.st_mtime_ns <= unpacked_ns:
        return True
    with open(file.path, "rb") as content:
        digest = hashlib.file_digest(content, "sha256").digest()
    return listed.rstrip("=") in (base64.urlsafe_b64encode(digest).decode().rstrip("="), digest.hex())


def _listed_files(environment: str) -> Iterator[_ListedFile]:
    return (file for dist_info in _uv_dist_infos(environment) for file in _read_record(dist_info))


def _read_record(dist_info: str) -> Iterator[_ListedFile]:
    """Yield the files in a package's RECORD, except bytecode, each with its current stat result."""
    site_packages = os.path.dirname(dist_info)
    with open(f"{dist_info}/RECORD", encoding="utf-8", errors="surrogateescape", newline="") as file:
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
        except FileNotFoundError, NotADirectoryError, ValueError:
            status = None
        yield _ListedFile(dist_info, path, digest, size, status)
