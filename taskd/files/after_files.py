"""The file in which a worker gives a shim the archives that earlier tasks have returned (`after_files`).

It is one file, because a shim gets at most 64 descriptors. Each archive follows a line of JSON with its directory and
its size. A result is followed by the sent archives that its manifest names. The worker only copies the archives: the
shim unpacks them, with the rights of the task.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import BinaryIO, NamedTuple

DIRECTORY = "inputs"  # in the directory in which the task starts
PART_BYTES = 1 << 20
NAME_BYTES_MAX = 255  # Linux rejects longer names of directories.
SHORT_ID_CHARS = 8


class EarlierTask(NamedTuple):
    """The positions of one task's archives in the joined file."""

    directory: str
    result_start: int
    result_end: int
    sent_starts: dict[str, int]  # by the name of the archive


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
    file: BinaryIO,
    directory: str,
    archive: BinaryIO,
    on_bytes: Callable[[int], object] = lambda _: None,
    sent_name: str = "",
) -> None:
    """Add a seekable archive: a result, or with `sent_name` a sent archive of the last result. Raises OSError.

    `on_bytes` is called with the size of each part.
    """
    size = archive.seek(0, os.SEEK_END)
    archive.seek(0)
    file.write(json.dumps([directory, size, sent_name]).encode() + b"\n")
    while part := archive.read(PART_BYTES):
        on_bytes(file.write(part))


def earlier_tasks(file: BinaryIO) -> list[EarlierTask]:
    """Index the joined file. Raises OSError."""
    tasks: list[EarlierTask] = []
    while line := file.readline():
        directory, size, sent_name = json.loads(line)
        start = file.tell()
        if sent_name:
            tasks[-1].sent_starts[sent_name] = start
        else:
            tasks.append(EarlierTask(directory, start, start + size, {}))
        file.seek(start + size)
    return tasks
