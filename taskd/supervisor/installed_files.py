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
import zlib
from collections.abc import Iterator
from typing import NamedTuple

from taskd.files.tar import name_bytes
from taskd.supervisor.checked_copy import Description, checksum_of


class _ListedFile(NamedTuple):
    info: str  # the path of its package's .dist-info directory
    path: str
    digest: str  # as listed, such as "sha256=…"; may be empty
    size: str  # as listed; may be empty
    status: os.stat_result | None  # None: the file is missing.


def describe(environment: str) -> Description:
    """Also notices a new program, module or .pth file. Raises OSError, also if the environment's Python is gone."""
    os.stat(f"{environment}/bin/python")
    checksums = [checksum_of(file.path, file.status) for file in _listed_files(environment) if file.status]
    checksums.append(checksum_of("pyvenv.cfg", os.stat(f"{environment}/pyvenv.cfg")))
    names = [
        name for pattern in ("bin/*", "lib/*/site-packages/*") for name in glob.glob(pattern, root_dir=environment)
    ]
    names_checksum = sum(zlib.crc32(name_bytes(name)) for name in names if not name.endswith("/__pycache__"))
    return Description(len(checksums), sum(checksums), names_checksum)


def damaged_packages(environment: str) -> list[str]:
    """The packages that lack a file, or have another one than they list. Raises OSError."""
    files = list(_listed_files(environment))
    unpacked_ns = {info: _modified_ns(f"{info}/METADATA") for info in {file.info for file in files}}
    # Two packages may install the same file, and then one of them lists another content.
    intact = {file.path for file in files if _is_intact(file, unpacked_ns[file.info])}
    return sorted({os.path.basename(file.info).partition("-")[0] for file in files if file.path not in intact})


def _modified_ns(path: str) -> int:
    return os.stat(path).st_mtime_ns if os.path.exists(path) else 0


def _is_intact(file: _ListedFile, unpacked_ns: int) -> bool:
    """An environment has hard links to uv's cache, so a task that writes into a file changes the cache too. Such a file
    is newer than the rest of its package, and only then is its content read."""
    if file.status is None or file.size not in ("", str(file.status.st_size)):
        return False
    algorithm, _, listed = file.digest.partition("=")
    if algorithm != "sha256" or file.status.st_mtime_ns <= unpacked_ns:
        return True
    with open(file.path, "rb") as content:
        digest = hashlib.file_digest(content, "sha256").digest()
    return listed.rstrip("=") in (base64.urlsafe_b64encode(digest).decode().rstrip("="), digest.hex())


def _listed_files(environment: str) -> Iterator[_ListedFile]:
    for record in glob.glob(f"{glob.escape(environment)}/lib/*/site-packages/*.dist-info/RECORD"):
        info = os.path.dirname(record)
        site_packages = os.path.dirname(info)
        with open(record, encoding="utf-8", errors="surrogateescape", newline="") as file:
            try:
                rows = [row for row in csv.reader(file) if len(row) == 3 and not row[0].endswith(".pyc")]
            except csv.Error:
                continue
        for name, digest, size in rows:
            path = f"{site_packages}/{name}"
            try:
                status = os.stat(path)
            except (FileNotFoundError, NotADirectoryError, ValueError):
                status = None
            yield _ListedFile(info, path, digest, size, status)
