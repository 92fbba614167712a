"""The file in which a worker gives a shim the archives that earlier tasks have returned (`after_files`).

It is one file, because a shim gets at most 64 descriptors. Each archive follows a line of JSON with its directory and
its size. The worker only copies the archives: the shim reads them, with the rights of the task.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from typing import BinaryIO

DIRECTORY = "inputs"  # in the directory in which the task starts
PART_BYTES = 1 << 20
NAME_BYTES_MAX = 255  # Linux rejects longer names of directories.
SHORT_ID_CHARS = 8


def directory_of(task_id: str, name: str, number: int | None) -> str:
    """Return the name of the directory, below DIRECTORY, that receives the files of an earlier task.

    That is the task's `number` if it belongs to a sweep, otherwise its name, or its short id if the name is unusable.
    """
    if number is not None:
        return str(number)
    if name in ("", ".", ".."):
        return task_id[-SHORT_ID_CHARS:]
    return name.replace("/", "_").encode()[:NAME_BYTES_MAX].decode(errors="ignore")


def append(
    file: BinaryIO, directory: str, archive: BinaryIO, on_bytes: Callable[[int], object] = lambda _: None
) -> None:
    """Add an archive, which can seek. `on_bytes` is called with the size of each part. Raises OSError."""
    size = archive.seek(0, os.SEEK_END)
    archive.seek(0)
    file.write(json.dumps([directory, size]).encode() + b"\n")
    while part := archive.read(PART_BYTES):
        on_bytes(file.write(part))


def directories(file: BinaryIO) -> Iterator[str]:
    """The directory of each archive. With each item, the file is at the start of that archive. Raises OSError."""
    while line := file.readline():
        directory, size = json.loads(line)
        end = file.tell() + size
        yield directory
        file.seek(end)
