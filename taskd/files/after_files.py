"""The combined file in which a worker passes the results of upstream tasks (`after_files`) to a shim.

A single file is used because a shim can receive at most 64 descriptors. Each archive is preceded by a JSON line with
its directory and size. A result is followed by the input archives that its manifest references. The worker only copies
the archives; the shim unpacks them with the task's permissions.
"""

import json
import os
from collections.abc import Callable
from typing import BinaryIO, NamedTuple

DIRECTORY = "inputs"  # relative to the task's working directory
COPY_CHUNK_BYTES = 1 << 20
NAME_BYTES_MAX = 255  # Linux's limit for a directory name.
SHORT_ID_CHARS = 8


class UpstreamArchives(NamedTuple):
    """The offsets of one upstream task's archives in the combined file."""

    directory: str
    result_start: int
    result_end: int
    input_starts: dict[str, int]  # by archive name


def input_directory_name(task_id: str, name: str, index: int | None) -> str:
    """Return the subdirectory of DIRECTORY that receives an upstream task's files.

    This is the task's index if it belongs to a sweep, otherwise its name, or its short ID if the name is unusable.
    """
    if index is not None:
        return str(index)
    if name in ("", ".", ".."):
        return task_id[-SHORT_ID_CHARS:]
    return name.replace("/", "_").encode()[:NAME_BYTES_MAX].decode(errors="ignore")


def append(
    file: BinaryIO,
    directory: str,
    archive: BinaryIO,
    on_progress: Callable[[int], object] = lambda _: None,
    input_archive_name: str = "",
) -> None:
    """Append an upstream task's archive to the combined file that passes `after_files` to the shim.

    The archive is a result or, with `input_archive_name`, an input archive that the preceding result references.
    `on_progress` is called with the size of each chunk. Raises OSError.
    """
    size = archive.seek(0, os.SEEK_END)
    archive.seek(0)
    file.write(json.dumps([directory, size, input_archive_name]).encode() + b"\n")
    while chunk := archive.read(COPY_CHUNK_BYTES):
        on_progress(file.write(chunk))


def index_upstream_archives(file: BinaryIO) -> list[UpstreamArchives]:
    """Return the offsets of each upstream task's archives in the combined file that `append` wrote. Raises OSError."""
    tasks: list[UpstreamArchives] = []
    while line := file.readline():
        directory, size, input_archive_name = json.loads(line)
        start = file.tell()
        if input_archive_name:
            tasks[-1].input_starts[input_archive_name] = start
        else:
            tasks.append(UpstreamArchives(directory, start, start + size, {}))
        file.seek(start + size)
    return tasks
