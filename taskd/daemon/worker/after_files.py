"""Collects the files returned by a task's dependencies, for an attempt with `after_files`."""

import asyncio
import contextlib
import io
import os
import re
import tempfile
from itertools import islice
from typing import BinaryIO

import msgspec

from taskd.core.tasks.spec import ResultFiles
from taskd.daemon.archive_access import ArchiveAccess, OnProgress
from taskd.errors import Forbidden, NotFound, ProtocolError, TooLarge
from taskd.files.after_files import append, input_directory_name
from taskd.files.archive import decompress
from taskd.files.manifest import read_manifest
from taskd.files.snapshots.snapshot_results import SnapshotResults
from taskd.schema.tasks import FILES_MAX, SnapshotFilesView
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN

READ_BATCH_BYTES = 256 << 10  # Bytes of results read per step.
SNAPSHOT_INDEX_BYTES_MAX = 64 << 20  # The daemon sends no heartbeat while it decodes an index.


class _EarlierResult(msgspec.Struct):
    """The fields of a TaskResult that are needed here."""

    id: str
    name: str = ""
    index: int | None = None
    files: ResultFiles | None = None
    snapshot: SnapshotFilesView | None = None


_decode = msgspec.json.Decoder(_EarlierResult).decode


async def open_after_files(results_path: str, archives: ArchiveAccess, on_progress: OnProgress) -> int:
    """Concatenate the dependencies' files into one temporary file, and return its descriptor.

    `results_path` has one result per line. A task's files are inline in its result, in a stored archive or, if it
    returned none, in its last snapshot. Raises OSError, TaskdError.
    """
    with (
        open(results_path, "rb") as results,  # noqa: ASYNC230 # opening a local file is fast
        tempfile.TemporaryFile(dir=os.path.dirname(results_path)) as joined,
    ):
        while lines := await asyncio.to_thread(results.readlines, READ_BATCH_BYTES):
            for directory, source in await asyncio.to_thread(_append_inline, lines, joined):
                if isinstance(source, ResultFiles):
                    await _append_result(joined, directory, source, archives, on_progress)
                elif (matches := await _search_snapshot(source, archives, on_progress)).members:
                    _check_total_size(joined, matches.size_bytes, archives.store.bytes_max)
                    with tempfile.TemporaryFile(dir=os.path.dirname(results_path)) as archive:
                        await _pack_snapshot_files(matches, archive, archives, on_progress)
                        await asyncio.to_thread(append, joined, directory, archive, on_progress)
            on_progress(sum(map(len, lines)))
            _check_total_size(joined, 0, archives.store.bytes_max)
        joined.flush()
        descriptor = os.dup(joined.fileno())
    os.lseek(descriptor, 0, os.SEEK_SET)
    return descriptor


async def _append_result(
    joined: BinaryIO, directory: str, files: ResultFiles, archives: ArchiveAccess, on_progress: OnProgress
) -> None:
    """Append the result files of one dependency to `joined`, the combined input for an `after_files` task.

    A result omits files that were unchanged from the task's input, so the input archives that hold them are appended
    too. The shim reports any that are missing.
    """
    with (
        io.BytesIO(decompress(files.data))
        if files.data
        else await _open_archive(files.name, archives, on_progress) as result
    ):
        manifest = await asyncio.to_thread(read_manifest, result)
        _check_total_size(joined, result.seek(0, os.SEEK_END), archives.store.bytes_max)
        await asyncio.to_thread(append, joined, directory, result, on_progress)
    for name in islice(manifest.unchanged, FILES_MAX):
        if not re.fullmatch(ARCHIVE_NAME_PATTERN, name):
            continue
        with contextlib.suppress(NotFound, TooLarge), await _open_archive(name, archives, on_progress) as input_archive:
            _check_total_size(joined, os.fstat(input_archive.fileno()).st_size, archives.store.bytes_max)
            await asyncio.to_thread(append, joined, directory, input_archive, on_progress, name)


async def _open_archive(name: str, archives: ArchiveAccess, on_progress: OnProgress) -> BinaryIO:
    return os.fdopen(await archives.open(name, on_progress, should_verify=True), "rb")


async def _search_snapshot(
    snapshot: SnapshotFilesView, archives: ArchiveAccess, on_progress: OnProgress
) -> SnapshotResults:
    """Find the files in an upstream task's snapshot that match its `fetch` patterns. Raises TooLarge."""
    with await _open_archive(snapshot.index, archives, on_progress) as index:
        if os.fstat(index.fileno()).st_size > SNAPSHOT_INDEX_BYTES_MAX:
            raise TooLarge(
                "a dependency did not return its files, and its snapshot has too many files to search: "
                "use `taskd fetch` and --send"
            )
        return await asyncio.to_thread(SnapshotResults, index, snapshot.directory, snapshot.fetch)


async def _pack_snapshot_files(
    matches: SnapshotResults, archive: BinaryIO, archives: ArchiveAccess, on_progress: OnProgress
) -> None:
    """Write the matching files of a snapshot to `archive`, reading their contents from the snapshot's packs."""
    await asyncio.to_thread(matches.write_skeleton, archive)
    for name in matches.packs:
        with await _open_archive(name, archives, on_progress) as pack:
            await asyncio.to_thread(matches.fill, archive, name, pack)


def _check_total_size(joined: BinaryIO, extra_bytes: int, bytes_max: int) -> None:
    """Raise TooLarge if the dependencies' files collected in `joined`, plus `extra_bytes`, exceed `bytes_max`.

    The store's own limit is not enough, because it deduplicates identical files across array tasks.
    """
    if joined.tell() + extra_bytes > bytes_max:
        raise TooLarge(
            "the total size of the dependencies' files exceeds [node] files_max, "
            f"which is {bytes_max >> 20} MiB on this worker"
        )


def _append_inline(lines: list[bytes], joined: BinaryIO) -> list[tuple[str, ResultFiles | SnapshotFilesView]]:
    """Append array tasks' inline archives to `joined`: they need no download and can be numerous.

    `lines` are the dependencies' results as JSON. For every other task, return its input directory name with its result
    archive, or else the snapshot that may have its files.
    """
    stored: list[tuple[str, ResultFiles | SnapshotFilesView]] = []
    try:
        results = [_decode(line) for line in lines]
    except msgspec.DecodeError as error:
        raise ProtocolError(f"a result cannot be read: {error}") from None
    for result in results:
        if result.files is not None:
            _check_archive_name(result, result.files.name)
            directory = input_directory_name(result.id, result.name, result.index)
            if result.files.data is None or result.index is None:
                stored.append((directory, result.files))
            else:
                append(joined, directory, io.BytesIO(decompress(result.files.data)))
        elif result.snapshot is not None:
            _check_archive_name(result, result.snapshot.index)
            if result.snapshot.fetch:
                stored.append((input_directory_name(result.id, result.name, result.index), result.snapshot))
    return stored


def _check_archive_name(result: _EarlierResult, name: str) -> None:
    """Raise an error unless `name` is a valid archive name. The API leaves it empty for other users' tasks."""
    if not name:
        raise Forbidden(f"task {result.id} belongs to another user")
    if not re.fullmatch(ARCHIVE_NAME_PATTERN, name):  # Untrusted: a worker reported this name.
        raise ProtocolError(f"task {result.id} has an invalid archive name")
