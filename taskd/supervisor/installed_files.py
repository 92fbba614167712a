"""Describes the files that the packages of a virtual environment have installed, so that a change is noticed.

Each package lists its files in RECORD: see "Recording installed projects" in the Python Packaging User Guide. Other
files do not count, because programs write caches into their environment.
"""

from __future__ import annotations

import csv
import glob
import os
from collections.abc import Iterator
from typing import NamedTuple

from taskd.supervisor.checked_copy import Description, checksum_of


class _ListedFile(NamedTuple):
    package: str
    path: str
    size: str  # as listed; may be empty
    status: os.stat_result | None  # None: the file is missing.


def describe(environment: str) -> Description:
    """Raises OSError, also if the environment's Python is gone."""
    os.stat(f"{environment}/bin/python")
    checksums = [checksum_of(file.path, file.status) for file in _listed_files(environment) if file.status]
    return Description(len(checksums), sum(checksums), 0)


def damaged_packages(environment: str) -> list[str]:
    """The packages that lack a file, or have one of another size than they list. Raises OSError."""
    files = list(_listed_files(environment))
    # Two packages may install the same file, and then one of them lists another size.
    intact = {file.path for file in files if file.status and file.size in ("", str(file.status.st_size))}
    return sorted({file.package for file in files if file.path not in intact})


def _listed_files(environment: str) -> Iterator[_ListedFile]:
    for record in glob.glob(f"{glob.escape(environment)}/lib/*/site-packages/*.dist-info/RECORD"):
        site_packages, name_and_version = os.path.split(os.path.dirname(record))
        with open(record, encoding="utf-8", errors="surrogateescape", newline="") as file:
            try:
                rows = [row for row in csv.reader(file) if len(row) == 3 and not row[0].endswith(".pyc")]
            except csv.Error:
                continue
        for name, _, size in rows:
            path = f"{site_packages}/{name}"
            try:
                status = os.stat(path)
            except (FileNotFoundError, NotADirectoryError, ValueError):
                status = None
            yield _ListedFile(name_and_version.partition("-")[0], path, size, status)
