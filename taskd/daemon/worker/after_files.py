"""Collects the files that earlier tasks have returned, for an attempt of a task with `after_files`."""

from __future__ import annotations

import asyncio
import io
import os
import re
import tempfile
from typing import BinaryIO

import msgspec

from taskd.core.tasks.spec import ReturnedFiles
from taskd.daemon.files import Files, OnBytes
from taskd.errors import Forbidden, ProtocolError, TooLarge
from taskd.files.after_files import append, directory_of
from taskd.files.archive import decompress
from taskd.formats.limits import ARCHIVE_NAME_PATTERN

LINES_BYTES = 256 << 10  # Results that are read in one step.


class _EarlierResult(msgspec.Struct):
    """The fields of a TaskResult that are needed here."""

    id: str
    name: str = ""
    index: int | None = None
    files: ReturnedFiles | None = None


_decode = msgspec.json.Decoder(_EarlierResult).decode


async def open_after_files(results_path: str, archives: Files, on_bytes: OnBytes) -> int:
    """Join the archives that the results in the file TASKD_INPUTS name, and return the descriptor of a file without a
    name. Raises OSError, TaskdError."""
    with (
        open(results_path, "rb") as results,  # noqa: ASYNC230  # opening a local file takes no time
        tempfile.TemporaryFile(dir=os.path.dirname(results_path)) as joined,
    ):
        while lines := await asyncio.to_thread(results.readlines, LINES_BYTES):
            for directory, name in await asyncio.to_thread(_append_small, lines, joined):
                descriptor = await archives.open(name, on_bytes, verifies=True)
                with open(descriptor, "rb") as archive:  # noqa: ASYNC230  # it is already open
                    _require_room(joined, os.fstat(archive.fileno()).st_size, archives.bytes_max)
                    await asyncio.to_thread(append, joined, directory, archive, on_bytes)
            on_bytes(sum(map(len, lines)))
            _require_room(joined, 0, archives.bytes_max)
        joined.flush()
        descriptor = os.dup(joined.fileno())
    os.lseek(descriptor, 0, os.SEEK_SET)
    return descriptor


def _require_room(joined: BinaryIO, more_bytes: int, bytes_max: int) -> None:
    """Raises TooLarge. Equal files of many entries are stored once, so the store does not limit their sum."""
    if joined.tell() + more_bytes > bytes_max:
        raise TooLarge(f"together they exceed [node] files_max, which is {bytes_max >> 20} MiB on this worker")


def _append_small(lines: list[bytes], joined: BinaryIO) -> list[tuple[str, str]]:
    """Add the archives that are inside these results. Returns the directory and the name of each other archive."""
    stored = []
    try:
        results = [_decode(line) for line in lines]
    except msgspec.DecodeError as error:
        raise ProtocolError(f"a result cannot be read: {error}") from None
    for result in results:
        if result.files is None:
            continue
        if not result.files.name:
            raise Forbidden(f"task {result.id} belongs to another user")
        if not re.fullmatch(ARCHIVE_NAME_PATTERN, result.files.name):  # A worker has reported this name.
            raise ProtocolError(f"task {result.id} has an invalid name of an archive")
        directory = directory_of(result.id, result.name, result.index)
        if result.files.data is None:
            stored.append((directory, result.files.name))
        else:
            append(joined, directory, io.BytesIO(decompress(result.files.data)))
    return stored
