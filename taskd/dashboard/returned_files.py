"""Serves a task's result or leftover files individually, by downloading the archive that contains them.

The dashboard process unpacks the archive, so that the daemon never parses data written by a task.
"""

import asyncio
import os
import tempfile
import threading
from collections.abc import AsyncIterator, Callable
from typing import BinaryIO, NamedTuple
from weakref import finalize

import msgspec

from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.client.files.fetched_files import NOT_OWNER_MESSAGE
from taskd.client.files.task_files import TaskFiles
from taskd.client.responses import decode_result
from taskd.errors import Forbidden, NotFound, TaskdError, TooLarge
from taskd.files.archive import decompress, read_headers
from taskd.files.results import result_name
from taskd.schema.directories import PackedFiles
from taskd.schema.tasks import FilesView
from taskd.util.formats.placeholders import escape_glob
from taskd.util.system.dedicated_thread import run_in_new_thread

LISTED_MAX = 1000
CHUNK_BYTES = 1 << 20


class ResultFile(NamedTuple):
    """A file in an archive. `offset` is the position of its first byte."""

    name: str
    bytes: int
    offset: int


class DownloadedArchive:
    """A downloaded archive in an anonymous temporary file, which is closed when the archive is garbage-collected."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.files: list[ResultFile] = []  # the first LISTED_MAX
        self.count = 0
        self.file: BinaryIO = tempfile.TemporaryFile()  # noqa: SIM115  # closed by `finalize`
        finalize(self, self.file.close)

    def build_index(self) -> None:
        """Scan the archive and populate `files` and `count`. Raises ProtocolError."""
        self.file.seek(0)
        for header in read_headers(self.file):
            if header.is_file and (name := result_name(header.name)):
                self.count += 1
                if self.count <= LISTED_MAX:
                    self.files.append(ResultFile(name, header.size, self.file.tell()))

    async def content(self, file: ResultFile) -> AsyncIterator[bytes]:
        for start in range(0, file.bytes, CHUNK_BYTES):
            size = min(CHUNK_BYTES, file.bytes - start)
            yield await asyncio.to_thread(os.pread, self.file.fileno(), size, file.offset + start)


class ArchiveDownloader:
    """Downloads one archive at a time and caches only the latest."""

    def __init__(self, files: TaskFiles) -> None:
        self._files = files
        self._lock = threading.Lock()
        self._cached_archive: DownloadedArchive | None = None

    async def get(self, task_id: str) -> DownloadedArchive:
        """Return a task's result archive. Raises NotFound, Forbidden, or another TaskdError if the download fails."""
        return await _in_thread(lambda: self._get_or_download(task_id))

    async def get_leftover_file(self, task_id: str, name: str, bytes_max: float) -> DownloadedArchive:
        """Return an archive with one file from the task's current directory. Raises TooLarge and the errors of
        `get`.
        """
        return await _in_thread(lambda: self._download_leftover_file(task_id, name, bytes_max))

    def _download_leftover_file(self, task_id: str, name: str, bytes_max: float) -> DownloadedArchive:
        """Have the worker pack one file from the task's directory, and download that archive. Blocking."""
        api = self._files.api
        pattern = "?".join(map(escape_glob, name.split("?")))  # In a listing, `?` stands for a non-UTF-8 byte.
        packed = msgspec.json.decode(api.request(endpoints.pack_directory(task_id, [pattern], None)), type=PackedFiles)
        archive = DownloadedArchive("")
        if packed.stream is not None:
            with api.open(endpoints.packed_stream(packed.stream)) as stream:
                while chunk := stream.read():
                    archive.file.write(chunk)
                    if archive.file.tell() > bytes_max:
                        raise TooLarge(f"{name} has grown too large to be shown")
        elif packed.data is not None:
            archive.file.write(decompress(packed.data))
        if archive.file.tell():
            archive.build_index()
        if archive.count != 1:
            raise NotFound("; ".join(packed.warnings) or f"the task's directory no longer has this file: {name}")
        return archive

    def _get_or_download(self, task_id: str) -> DownloadedArchive:
        """Return a task's result archive, downloading it unless it is cached. Blocking."""
        with self._lock:
            call = endpoints.results(task_id)
            result_files = None if is_array(task_id) else decode_result(self._files.api.request(call)).files
            if result_files is None:
                raise NotFound("this task has returned no files")
            if not result_files.name:
                raise Forbidden(NOT_OWNER_MESSAGE)
            if self._cached_archive is None or self._cached_archive.name != result_files.name:
                self._cached_archive = None
                self._cached_archive = self._download(result_files)
            return self._cached_archive

    def _download(self, result_files: FilesView) -> DownloadedArchive:
        """Download a task's archive, unless it came inline, and index it so that single files can be served."""
        archive = DownloadedArchive(result_files.name)
        if result_files.data:
            archive.file.write(decompress(result_files.data))
        else:
            self._files.get(result_files.name, result_files.bytes, archive.file)
        archive.build_index()
        return archive


async def _in_thread(download: Callable[[], DownloadedArchive]) -> DownloadedArchive:
    """Run a blocking archive download in a new thread, converting local disk errors to TaskdError."""
    try:
        return await asyncio.wrap_future(run_in_new_thread(download))
    except OSError as error:
        raise TaskdError(
            f"the files cannot be stored in {tempfile.gettempdir()}: {error.strerror or error}",
            advice="get them with `taskd fetch`",
        ) from None
