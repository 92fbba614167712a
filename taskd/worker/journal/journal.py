"""The worker's journal: launched attempts, unacknowledged outcomes, and the highest term seen.

An append is a single write, which survives a process crash. `sync` makes it survive a machine crash too. When the file
grows large, it is rewritten with only the live state. That state fits in memory, because the core limits the number of
pending outcomes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.core.effects import WriteJournal
from taskd.core.events import JournalLoaded
from taskd.errors import StoreError
from taskd.protocol.messages import AttemptEnded, AttemptKey, Term
from taskd.util.system.private_files import sync_directory
from taskd.util.system.thread_pool import started_thread_pool
from taskd.worker.journal.records import MAGIC, Ending, RecordReader, pack

# Compact at this size, or at twice the size after the last rewrite, whichever is larger.
COMPACT_BYTES = 8 << 20
RECORD_BYTES = 1 << 20  # Approximate record size in a rewritten file.
COPY_BYTES = 1 << 20


class _JournalChange(Struct, array_like=True, frozen=True):
    """One journal record. `is_fresh` means that all earlier records are superseded."""

    is_fresh: bool
    term: Term | None
    begun: list[AttemptKey]
    ended: list[AttemptEnded]
    acknowledged: list[AttemptKey]
    proof: bytes = b""  # the leader's signature of the term
    newest: AttemptKey | None = None


class Damage(Struct, frozen=True):
    """An unreadable part of the journal, and where it was moved.

    Its outcomes are lost: those tasks rerun or fail, depending on their `on_lost`.
    """

    moved_to: Path
    size_bytes: int


_encode = msgspec.msgpack.Encoder().encode
_decode_change = msgspec.msgpack.Decoder(_JournalChange).decode


class _Content:
    """The state that results from applying all journal records."""

    def __init__(self) -> None:
        self.term: Term | None = None
        self.proof = b""
        self.newest: AttemptKey | None = None
        self.open: dict[AttemptKey, None] = {}
        self.ended: dict[AttemptKey, AttemptEnded] = {}

    def apply(self, change: _JournalChange | WriteJournal) -> None:
        term = change.term
        if term is not None and (self.term is None or term.rank() >= self.term.rank()):
            self.term = term
            self.proof = change.proof
        self.newest = change.newest or self.newest
        for key in change.begun:
            self.open[key] = None
        for ended in change.ended:
            self.open.pop(ended.key, None)
            self.ended[ended.key] = ended
        for key in change.acknowledged:
            self.open.pop(key, None)
            self.ended.pop(key, None)

    def records(self) -> Iterator[bytes]:
        """Snapshot the state now, and return an iterator that encodes it as records. Any thread may consume it."""
        first = _JournalChange(
            is_fresh=True,
            term=self.term,
            begun=list(self.open),
            ended=[],
            acknowledged=[],
            proof=self.proof,
            newest=self.newest,
        )
        ended = list(self.ended.values())
        return _snapshot_records(first, ended)


def _snapshot_records(first: _JournalChange, ended: list[AttemptEnded]) -> Iterator[bytes]:
    """Yield the record `first`, and then the outcomes in records of about RECORD_BYTES each."""
    yield pack(_encode(first))
    part: list[AttemptEnded] = []
    size_bytes = 0
    for outcome in ended:
        part.append(outcome)
        size_bytes += len(outcome.report) + 100  # The key and the other fields take about this much.
        if size_bytes >= RECORD_BYTES:
            yield pack(_encode(_JournalChange(is_fresh=False, term=None, begun=[], ended=part, acknowledged=[])))
            part = []
            size_bytes = 0
    if part:
        yield pack(_encode(_JournalChange(is_fresh=False, term=None, begun=[], ended=part, acknowledged=[])))


class Journal:
    """A worker's open journal. Use it from a single event loop. Fsyncs run in a background thread."""

    damage: Damage | None
    """The damage found when the journal was opened."""
    is_new = False
    """Whether the file was missing or had no valid bytes when it was opened."""

    def __init__(self, path: Path, fd: int, size_bytes: int, live: _Content, damage: Damage | None) -> None:
        self.damage = damage
        self._path = path
        self._fd = fd  # -1 after the file is closed
        # The total size of the valid records; after a failed write the file may be longer.
        self._size_bytes = size_bytes
        self._content = live
        self._compact_at_bytes = COMPACT_BYTES
        self._is_behind = False  # a write failed, so the file is missing some of the in-memory state
        self._has_failed_fsync = False  # after a failed fsync, it is unknown which parts of this file are on disk
        self._is_name_durable = False  # whether the file's directory entry is durable
        self._executor = started_thread_pool(1, "journal")
        self._job: asyncio.Future[None] | None = None  # the job running in the background thread
        self._rewrite: _Rewrite | None = None

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> Journal:
        """Open or create the journal. Raises StoreError.

        An incomplete final record is dropped. Corrupt data and everything after it is moved to `PATH.damaged` and
        reported in `damage`.
        """
        path = Path(path).absolute()
        try:
            fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StoreError(f"{path} cannot be opened: {error.strerror}") from error
        try:
            live, good_bytes, ending = _read(path)
            damage = _set_aside(path, good_bytes) if ending is Ending.DAMAGED else None
            os.ftruncate(fd, good_bytes)
            # An empty file is initialized with the magic bytes.
            journal = cls(path, fd, good_bytes or os.write(fd, MAGIC), live, damage)
            journal.is_new = not good_bytes
            return journal
        except OSError as error:
            os.close(fd)
            raise StoreError(f"{path} cannot be read or repaired: {error.strerror}") from error

    def load(self) -> JournalLoaded:
        """Return the state left by the previous process. Call once, right after opening."""
        live = self._content
        return JournalLoaded(live.term, list(live.open), list(live.ended.values()), live.proof, live.newest)

    def append(self, records: WriteJournal) -> None:
        """Append a record that survives a process crash. Runs on the event loop.

        Raises StoreError, in which case the record is written together with the next one.
        """
        assert self._fd >= 0, "the journal is closed"
        self._content.apply(records)
        if self._is_behind:
            self._catch_up()
        else:
            change = _JournalChange(
                is_fresh=False,
                term=records.term,
                begun=records.begun,
                ended=records.ended,
                acknowledged=records.acknowledged,
                proof=records.proof,
                newest=records.newest,
            )
            self._write(pack(_encode(change)))
        if self._size_bytes >= self._compact_at_bytes and self._job is None:
            self._start_rewrite()

    async def sync(self) -> None:
        """Make everything written so far survive a machine crash. Raises StoreError."""
        while self._job is not None:
            await asyncio.wait([self._job])
        assert self._fd >= 0, "the journal is closed"
        if self._is_behind:
            self._catch_up()
        try:
            if self._has_failed_fsync:
                # Repeating the fsync would report success although the data may be lost, so a new file is needed.
                await asyncio.shield(self._start_rewrite())
            if not self._has_failed_fsync:
                await asyncio.shield(self._start_sync())
        except OSError as error:
            raise StoreError(f"{self._path} cannot be synced to disk: {error.strerror}") from error
        if self._has_failed_fsync:
            raise StoreError(f"{self._path} cannot be synced to disk: it could not be rewritten")

    def close(self) -> None:
        """Close the file. Waits for an fsync in progress."""
        if self._fd < 0:
            return
        self._executor.shutdown()
        if self._rewrite is not None:
            self._rewrite.discard()
        os.close(self._fd)
        self._fd = -1

    def _catch_up(self) -> None:
        """Recover from a failed write by appending the full state in place of any partial record."""
        self._write(b"".join(self._content.records()))

    def _write(self, data: bytes) -> None:
        """Append records, first truncating any partial record left by a failed write. Raises StoreError."""
        try:
            if self._is_behind:
                os.ftruncate(self._fd, self._size_bytes)
            _write(self._fd, data)
        except OSError as error:
            self._is_behind = True
            raise StoreError(f"{self._path} cannot be written: {error.strerror}") from error
        self._is_behind = False
        self._size_bytes += len(data)

    def _start_sync(self) -> asyncio.Future[None]:
        """Start an fsync in the thread. The first one for a file also syncs its directory, to make its name durable."""
        work = self._start_job(_sync, self._fd, None if self._is_name_durable else self._path.parent)
        work.add_done_callback(self._end_sync)
        return work

    def _end_sync(self, work: asyncio.Future[None]) -> None:
        is_done = not work.cancelled() and work.exception() is None
        self._has_failed_fsync = not is_done
        self._is_name_durable |= is_done

    # -- Rewriting -----------------------------------------------------------------------------------------------------

    def _start_rewrite(self) -> asyncio.Future[None]:
        """Write the live state to a new file in the background thread, then replace the old file."""
        rewrite = self._rewrite = _Rewrite(self._path, self._content.records(), self._size_bytes)
        work = self._start_job(rewrite.run)
        work.add_done_callback(lambda _: self._end_rewrite(rewrite, work))
        return work

    def _end_rewrite(self, rewrite: _Rewrite, work: asyncio.Future[None]) -> None:
        """Add the records that arrived during the rewrite, and switch to the new file. On failure, keep the old one."""
        if self._fd < 0:
            return  # The journal and the new file were closed in the meantime.
        self._rewrite = None
        try:
            work.result()
            rewrite.add_tail(self._fd, self._size_bytes)
            os.replace(rewrite.path, self._path)
        except OSError:
            rewrite.discard()
            self._compact_at_bytes = 2 * self._size_bytes  # The old file is complete, so a full disk is not urgent.
            return
        os.close(self._fd)
        self._fd = rewrite.fd
        self._size_bytes = rewrite.size_bytes
        self._compact_at_bytes = max(COMPACT_BYTES, 2 * self._size_bytes)
        self._has_failed_fsync = False
        self._is_name_durable = False

    def _start_job(self, job: Callable[..., None], *args: object) -> asyncio.Future[None]:
        """Run a job in the background thread. Only one may run at a time."""
        assert self._job is None
        work = asyncio.get_running_loop().run_in_executor(self._executor, job, *args)
        self._job = work
        work.add_done_callback(self._end_job)
        return work

    def _end_job(self, _work: asyncio.Future[None]) -> None:
        self._job = None


class _Rewrite:
    """A new file that will replace the journal. It is synced first, so that durable outcomes stay durable."""

    def __init__(self, path: Path, records: Iterator[bytes], old_bytes: int) -> None:
        """`records` replace the first `old_bytes` of the old file."""
        self.path = path.with_name(path.name + ".new")
        self.fd = -1
        self.size_bytes = 0
        self._records = records
        self._old_bytes = old_bytes

    def run(self) -> None:
        """Write the new file and sync it. Runs in the journal's thread. Raises OSError."""
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        self.fd = os.open(self.path, flags, 0o600)
        self._write(MAGIC)
        for record in self._records:
            self._write(record)
        os.fsync(self.fd)

    def add_tail(self, old_fd: int, end_bytes: int) -> None:
        """Copy the records that were appended to the old file during the rewrite. Raises OSError."""
        at = self._old_bytes
        while at < end_bytes:
            data = os.pread(old_fd, min(COPY_BYTES, end_bytes - at), at)
            self._write(data)
            at += len(data)

    def discard(self) -> None:
        """Close and delete the new file, leaving the old journal in place."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1
        with contextlib.suppress(OSError):
            self.path.unlink()

    def _write(self, data: bytes) -> None:
        _write(self.fd, data)
        self.size_bytes += len(data)


def _read(path: Path) -> tuple[_Content, int, Ending]:
    """Replay the journal. Return its state, the number of valid bytes, and what follows them."""
    live = _Content()
    with path.open("rb") as file:
        records = RecordReader(file)
        for body in records:
            try:
                change = _decode_change(body)
            except msgspec.DecodeError:
                records.reject()
                break
            if change.is_fresh:
                live = _Content()
            live.apply(change)
    return live, records.good_bytes, records.ending


def _set_aside(path: Path, from_byte: int) -> Damage:
    """Durably copy everything from `from_byte` onward to `PATH.damaged`."""
    target = path.with_name(path.name + ".damaged")
    size_bytes = 0
    with path.open("rb") as source, open(target, "wb", opener=_open_private) as copy:
        source.seek(from_byte)
        while chunk := source.read(COPY_BYTES):
            size_bytes += copy.write(chunk)
        copy.flush()
        os.fsync(copy.fileno())
    return Damage(target, size_bytes)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _write(fd: int, data: bytes) -> None:
    """Write all of `data`, usually in a single system call."""
    written = os.write(fd, data)
    while written < len(data):
        written += os.write(fd, data[written:])


def _sync(fd: int, directory: Path | None) -> None:
    os.fdatasync(fd)
    if directory is not None:
        sync_directory(directory)
