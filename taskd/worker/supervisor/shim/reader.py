"""Lists or packs the files in an attempt's directory, for `taskd show` and `taskd fetch`.

A shim does this instead of running a command, so it has the task user's permissions and can read nothing that the task
could not. It may block: the supervisor kills a reader that makes no progress.

Leftover files are those that the command created or changed but did not return.
"""

import contextlib
import heapq
import io
import os
import posixpath
import shlex
import stat
import time
import zlib
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from taskd.core.tasks.spec import Outcome, Report, error_info, escape_surrogates
from taskd.errors import TaskdError
from taskd.files.archive import GZIP_WBITS, INLINE_BYTES_MAX, ArchiveWriter, Member, Sink, WriteArchive
from taskd.files.directory_query import LISTED_MAX, NEWEST_MAX, WARNINGS_MAX, FileQuery, FoundFiles
from taskd.files.leftover_files import BYTES_MAX, WORK, KnownFiles, survey
from taskd.files.manifest import ResultManifest
from taskd.files.patterns import expand_braces, matches, split_parents
from taskd.files.results import InputTree, ResultSearch, result_name
from taskd.files.tar import BLOCK_BYTES, Header
from taskd.util.formats.limits import TIMESTAMP_MAX
from taskd.util.ipc.stream_frames import BUFFER_BYTES_MAX, FrameKind, StreamEnd, build_stream_request
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.process import SupervisorConnection

HEARTBEAT_S = 3.0
_decode_request = msgspec.msgpack.Decoder(msg.ReadRequest).decode


def read_directory(
    supervisor: SupervisorConnection, assignment: shim_msg.Assign, files: list[int]
) -> shim_msg.AssignmentFinished:
    """Serve one request to list or fetch files by writing FoundFiles to the descriptor `files[0]`.

    An archive that is too large for the response is then sent over a stream.
    """
    request = _decode_request(assignment.start.command)
    sandbox_root = assignment.sandbox_root
    supervisor.send(shim_msg.CommandStarting())
    try:
        with open(files[0], "wb") as response_file:
            os.listdir(sandbox_root)  # If tasks now run as another user, fail rather than report no files.
            if request.query.patterns:
                found, pack = _select_files(sandbox_root, request.query)
            else:
                found = _list_leftover_files(sandbox_root, request.query)
            response_file.write(msg.encode(found))
        if found.is_streamed:
            _stream_archive(pack, request, supervisor)
    except (OSError, TaskdError) as error:
        failure = error_info(type(error).__name__, str(error))
        return shim_msg.AssignmentFinished(Outcome.EXCEPTION, time.time(), Report(error=failure))
    return shim_msg.AssignmentFinished(Outcome.OK, time.time(), Report())


def _list_leftover_files(sandbox_root: str, query: FileQuery) -> FoundFiles:
    """Count the files that a command created or changed but did not upload, and list the largest and the latest."""
    directory_survey = survey(sandbox_root, KnownFiles.load(sandbox_root), query.data_links)
    names = heapq.nsmallest(
        LISTED_MAX, directory_survey.leftover, key=lambda name: (-directory_survey.leftover[name], name)
    )
    largest = [(_as_pattern(name, query), min(directory_survey.leftover[name], BYTES_MAX)) for name in names]
    latest = []
    for name in heapq.nlargest(
        NEWEST_MAX, directory_survey.modified_utc, key=lambda name: directory_survey.modified_utc[name]
    ):
        modified_utc = min(max(0.0, directory_survey.modified_utc[name]), TIMESTAMP_MAX)
        latest.append((_as_pattern(name, query), min(directory_survey.leftover[name], BYTES_MAX), modified_utc))
    return FoundFiles(len(directory_survey.leftover), directory_survey.leftover_bytes, largest, latest)


def _as_pattern(name: str, query: FileQuery) -> str:
    """Return a file's path as the user would pass it to `taskd fetch`: relative to where the command started.

    A non-UTF-8 byte becomes `?`, which matches that byte.
    """
    return posixpath.relpath(f"/{WORK}/{name}", f"/{WORK}/{query.start}").encode(errors="replace").decode()


def _select_files(sandbox_root: str, query: FileQuery) -> tuple[FoundFiles, WriteArchive]:
    """Find the readable files that match the query. Return the response and a function that writes their archive.

    A small archive is included in the response. The caller must stream a larger one.
    """
    known = KnownFiles.load(sandbox_root)
    warnings = _warnings_for_files_above(sandbox_root, known, query) if "." in query.patterns else []
    start = posixpath.normpath(f"{WORK}/{query.start}")
    search = ResultSearch(sandbox_root, start, query.patterns, _input_tree(known, start, query), warnings.append)
    search.run()
    members = _readable_members(search, warnings)
    manifest = search.manifest({})
    manifest = replace(manifest, deleted=[file for file in manifest.deleted if matches(file.name, query.fetch)])
    pack = partial(_pack, members, manifest)
    has_archive = bool(members or manifest.deleted)

    size_bytes = sum(member.size for member in members)
    is_small = size_bytes + BLOCK_BYTES * len(members) < INLINE_BYTES_MAX
    inline_archive = _pack_inline(pack) if has_archive and is_small else None
    found = FoundFiles(
        count=sum(member.is_file for member in members),
        size_bytes=min(size_bytes, BYTES_MAX),
        unmatched=search.unmatched,
        warnings=[escape_surrogates(text.replace(f"'{WORK}/", "'", 1)) for text in warnings[:WARNINGS_MAX]],
        data=inline_archive,
        is_streamed=has_archive and inline_archive is None,
    )
    return found, pack


def _readable_members(search: ResultSearch, warnings: list[str]) -> list[Member]:
    """Return the members that the search found, skipping unreadable files with a warning."""
    members = []
    for member in search.members():
        if member.is_file and not os.access(member.path, os.R_OK):
            warnings.append(f"not returned: {result_name(member.name)!r} cannot be read")
        else:
            members.append(member)
    return members


def _warnings_for_files_above(sandbox_root: str, known: KnownFiles, query: FileQuery) -> list[str]:
    """Return a warning if `taskd fetch .` would miss leftover files in parents of the command's starting directory."""
    names = (_as_pattern(name, query) for name in survey(sandbox_root, known, query.data_links).leftover)
    above = (name for name in names if name.startswith("../"))
    missed = (split_parents(name) for name in above if not matches(name, query.patterns))
    patterns = sorted({"../" * parents + rest.partition("/")[0] for parents, rest in missed})
    return [f"more files are above `.`: add {shlex.join(patterns[:WARNINGS_MAX])}"] if patterns else []


def _input_tree(known: KnownFiles, start: str, query: FileQuery) -> InputTree:
    """Describe the task's input files, so that `taskd fetch` skips those that the task has not changed.

    Otherwise `*` would overwrite the user's source files with stale copies. A file that a pattern specifies exactly is
    not skipped.
    """
    states = {f"{WORK}/{name}": state for name, state in known.sent.items()}
    for pattern in (*query.patterns, *expand_braces(query.patterns)):
        states.pop(posixpath.normpath(f"{start}/{pattern}"), None)
    links = {f"{WORK}/{name}": Header(name, stat.S_IFLNK, target=target) for name, target in known.sent_links.items()}
    return InputTree(states, links, [f"{WORK}/{name}" for name in query.data_links])


def _pack_inline(pack: WriteArchive) -> bytes | None:
    """Return the compressed archive, or None if its headers or a growing file made it too large to inline."""
    archive = io.BytesIO()
    pack(archive)
    return zlib.compress(archive.getvalue(), wbits=GZIP_WBITS) if archive.tell() <= INLINE_BYTES_MAX else None


def _pack(members: Sequence[Member], manifest: ResultManifest, file: Sink) -> None:
    """Write these files and the manifest to `file` as an archive. Raises OSError or TaskdError.

    The task may still be running, so each file is packed as it is when read, as `cp` would.
    """
    writer = ArchiveWriter(file)
    for member in members:
        with contextlib.suppress(FileNotFoundError):  # The client compares the count.
            writer.add(member, should_restat=True)
        if writer.has_padded:
            raise TaskdError(f"{result_name(member.name)!r} became shorter while it was being read")
    writer.finish()
    file.write(manifest.encode())


def _stream_archive(pack: WriteArchive, request: msg.ReadRequest, supervisor: SupervisorConnection) -> None:
    """Stream an archive to the client, and wait until the client has closed the stream."""
    head = build_stream_request(request.query.stream, "task", request.key)
    with contextlib.closing(StreamEnd(request.socket, head)) as stream:
        sink = _StreamSink(stream, supervisor)
        pack(sink)
        stream.send(FrameKind.EOF)
        sink.wait_until(lambda: stream.is_closed)


class _StreamSink:
    """Writes to a stream with backpressure from its reader. Methods raise TaskdError."""

    def __init__(self, stream: StreamEnd, supervisor: SupervisorConnection) -> None:
        self._stream = stream
        self._supervisor = supervisor
        self._next_heartbeat_at = 0.0

    def write(self, data: bytes, /) -> None:
        """Send archive data to the client, blocking while the stream is full.

        Also sends heartbeats, because the supervisor kills a reader that makes no progress.
        """
        for start in range(0, len(data), BUFFER_BYTES_MAX):
            self._stream.send(FrameKind.DATA, data[start : start + BUFFER_BYTES_MAX])
            self.wait_until(lambda: not (self._stream.is_full or self._stream.has_write_failed))
        if time.monotonic() >= self._next_heartbeat_at:
            self._next_heartbeat_at = time.monotonic() + HEARTBEAT_S
            self._supervisor.send(shim_msg.ShimAlive())

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Serve the stream until `condition` holds.

        Raises TaskdError if the stream closes, or if the supervisor sends a message or disconnects.
        """
        stream = self._stream
        while not condition():
            if stream.is_closed or self._supervisor.received or self._supervisor.is_closed:
                raise TaskdError("the transfer was interrupted")
            writers = [stream.fileno()] if stream.has_data_to_flush else []
            self._supervisor.wait(None, readers=[stream.fileno()], writers=writers)
            stream.flush()
            stream.receive()
