"""The worker's journal: launched attempts, unacknowledged outcomes, and the highest term seen.

An append is a single write, which survives a process crash. `sync` makes it survive a machine crash too. When the file
grows large, it is rewritten with only the live state. That state fits in memory, because the core limits the number of
pending outcomes.
"""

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
from taskd.util.system.thread_pool import prestarted_thread_pool
from taskd.worker.journal.records import MAGIC, OBSOLETE_MAGIC, Ending, RecordReader, pack_record

# Compact at this size, or at twice the size after the last rewrite, whichever is larger.
COMPACT_BYTES = 8 << 20
RECORD_BYTES = 1 << 20  # Approximate record size in a rewritten file.
COPY_CHUNK_BYTES = 1 << 20


class _JournalChange(Struct, array_like=True, frozen=True):
    """One journal record. `is_fresh` means that all earlier records are superseded."""

    is_fresh: bool
    term: Term | None
    launched: list[AttemptKey]
    ended: list[AttemptEnded]
    acknowledged: list[AttemptKey]
    proof: bytes = b""  # the leader's signature of the term
    newest: AttemptKey | None = None


class JournalCorruption(Struct, frozen=True):
    """An unreadable part of the journal, and where it was moved.

    Its outcomes are lost: those tasks rerun or fail, depending on their `on_lost`.
    """

    moved_to: Path
    size_bytes: int


_encode = msgspec.msgpack.Encoder().encode
_decode_change = msgspec.msgpack.Decoder(_JournalChange).decode


class _JournalState:
    """The state that results from applying all journal records."""

    def __init__(self) -> None:
        self.term: Term | None = None
        self.proof = b""
        self.latest: AttemptKey | None = None
        self.active: dict[AttemptKey, None] = {}
        self.ended: dict[AttemptKey, AttemptEnded] = {}

    def apply(self, change: _JournalChange | WriteJournal) -> None:
        """Apply one journal record. An attempt is active once launched, then finished, and is dropped once the leader
        acknowledges its outcome.
        """
        term = change.term
        if term is not None and (self.term is None or term.rank() >= self.term.rank()):
            self.term = term
            self.proof = change.proof
        self.latest = change.newest or self.latest
        for key in change.launched:
            self.active[key] = None
        for ended in change.ended:
            self.active.pop(ended.key, None)
            self.ended[ended.key] = ended
        for key in change.acknowledged:
            self.active.pop(key, None)
            self.ended.pop(key, None)

    def records(self) -> Iterator[bytes]:
        """Snapshot the state now, and return an iterator that encodes it as records. Any thread may consume it."""
        first = _JournalChange(
            is_fresh=True,
            term=self.term,
            launched=list(self.active),
            ended=[],
            acknowledged=[],
            proof=self.proof,
            newest=self.latest,
        )
        ended = list(self.ended.values())
        return _snapshot_records(first, ended)


def _snapshot_records(first: _JournalChange, ended: list[AttemptEnded]) -> Iterator[bytes]:
    """Yield the records of a compacted journal: `first`, then the outcomes in batches of about RECORD_BYTES."""
    yield pack_record(_encode(first))
    batch: list[AttemptEnded] = []
    size_bytes = 0
    for outcome in ended:
        batch.append(outcome)
        size_bytes += len(outcome.report) + 100  # The key and the other fields take about this much.
        if size_bytes >= RECORD_BYTES:
            yield pack_record(
                _encode(_JournalChange(is_fresh=False, term=None, launched=[], ended=batch, acknowledged=[]))
            )
            batch = []
            size_bytes = 0
    if batch:
        yield pack_record(_encode(_JournalChange(is_fresh=False, term=None, launched=[], ended=batch, acknowledged=[])))


class Journal:
    """A worker's open journal. Use it from a single event loop. Fsyncs run in a background thread."""

    corruption: JournalCorruption | None
    """The corruption found when the journal was opened."""
    is_new = False
    """Whether the file was missing or had no valid bytes when it was opened."""

    def __init__(
        self, path: Path, fd: int, size_bytes: int, state: _JournalState, corruption: JournalCorruption | None
    ) -> None:
        self.corruption = corruption
        self._path = path
        self._fd = fd  # -1 after the file is closed
        # The total size of the valid records; after a failed write the file may be longer.
        self._size_bytes = size_bytes
        self._state = state
        self._compact_at_bytes = COMPACT_BYTES
        self._has_failed_write = False  # a write failed, so the file is missing some of the in-memory state
        self._has_failed_fsync = False  # after a failed fsync, it is unknown which parts of this file are on disk
        self._is_name_durable = False  # whether the file's directory entry is durable
        self._executor = prestarted_thread_pool(1, "journal")
        self._job: asyncio.Future[None] | None = None  # the job running in the background thread
        self._rewrite: _Rewrite | None = None

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> Journal:
        """Open or create the journal. Raises StoreError.

        An incomplete final record is dropped. Corrupt data and everything after it is moved to `PATH.damaged` and
        reported in `corruption`.
        """
        path = Path(path).absolute()
        try:
            fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StoreError(f"{path} cannot be opened: {error.strerror}") from error
        try:
            if os.pread(fd, len(OBSOLETE_MAGIC), 0) == OBSOLETE_MAGIC:  # It would be truncated as corrupt.
                os.close(fd)
                raise StoreError(f"{path} has an older format, which this taskd cannot read: move its directory aside")
            state, valid_bytes, ending = _replay(path)
            corruption = _quarantine_tail(path, valid_bytes) if ending is Ending.CORRUPT else None
            os.ftruncate(fd, valid_bytes)
            # An empty file is initialized with the magic bytes.
            journal = cls(path, fd, valid_bytes or os.write(fd, MAGIC), state, corruption)
            journal.is_new = not valid_bytes
            return journal
        except OSError as error:
            os.close(fd)
            raise StoreError(f"{path} cannot be read or repaired: {error.strerror}") from error

    def load(self) -> JournalLoaded:
        """Return the state left by the previous process. Call once, right after opening."""
        state = self._state
        return JournalLoaded(state.term, list(state.active), list(state.ended.values()), state.proof, state.latest)

    def append(self, records: WriteJournal) -> None:
        """Append a record that survives a process crash. Runs on the event loop.

        Raises StoreError, in which case the record is written together with the next one.
        """
        assert self._fd >= 0, "the journal is closed"
        self._state.apply(records)
        if self._has_failed_write:
            self._recover_from_failed_write()
        else:
            change = _JournalChange(
                is_fresh=False,
                term=records.term,
                launched=records.launched,
                ended=records.ended,
                acknowledged=records.acknowledged,
                proof=records.proof,
                newest=records.newest,
            )
            self._write(pack_record(_encode(change)))
        if self._size_bytes >= self._compact_at_bytes and self._job is None:
            self._start_rewrite()

    async def sync(self) -> None:
        """Make everything written so far survive a machine crash. Raises StoreError."""
        while self._job is not None:
            await asyncio.wait([self._job])
        assert self._fd >= 0, "the journal is closed"
        if self._has_failed_write:
            self._recover_from_failed_write()
        try:
            if self._has_failed_fsync:
                # Repeating the fsync would report success although the data may be lost, so a new file is needed.
                await asyncio.shield(self._start_rewrite())
            if not self._has_failed_fsync:
                await asyncio.shield(self._start_sync())
        except OSError as error:
            raise StoreError(f"{self._path} cannot be synced to disk: {error.strerror}") from error
        if self._has_failed_fsync:
            raise StoreError(
                f"{self._path} cannot be synced to disk: an fsync failed, and so did rewriting the file to recover"
            )

    def close(self) -> None:
        """Close the file. Waits for an fsync in progress."""
        if self._fd < 0:
            return
        self._executor.shutdown()
        if self._rewrite is not None:
            self._rewrite.discard()
        os.close(self._fd)
        self._fd = -1

    def _recover_from_failed_write(self) -> None:
        """Recover from a failed write by appending the full state in place of any partial record."""
        self._write(b"".join(self._state.records()))

    def _write(self, data: bytes) -> None:
        """Append records, first truncating any partial record left by a failed write. Raises StoreError."""
        try:
            if self._has_failed_write:
                os.ftruncate(self._fd, self._size_bytes)
            _write_all(self._fd, data)
        except OSError as error:
            self._has_failed_write = True
            raise StoreError(f"{self._path} cannot be written: {error.strerror}") from error
        self._has_failed_write = False
        self._size_bytes += len(data)

    def _start_sync(self) -> asyncio.Future[None]:
        """Start an fsync in the thread. The first one for a file also syncs its directory, to make its name durable."""
        future = self._start_job(_sync, self._fd, None if self._is_name_durable else self._path.parent)
        future.add_done_callback(self._on_sync_done)
        return future

    def _on_sync_done(self, future: asyncio.Future[None]) -> None:
        has_succeeded = not future.cancelled() and future.exception() is None
        self._has_failed_fsync = not has_succeeded
        self._is_name_durable |= has_succeeded

    # -- Rewriting -----------------------------------------------------------------------------------------------------

    def _start_rewrite(self) -> asyncio.Future[None]:
        """Write the live state to a new file in the background thread, then replace the old file."""
        rewrite = self._rewrite = _Rewrite(self._path, self._state.records(), self._size_bytes)
        future = self._start_job(rewrite.run)
        future.add_done_callback(lambda _: self._on_rewrite_done(rewrite, future))
        return future

    def _on_rewrite_done(self, rewrite: _Rewrite, future: asyncio.Future[None]) -> None:
        """Add the records that arrived during the rewrite, and switch to the new file. On failure, keep the old one."""
        if self._fd < 0:
            return  # The journal and the new file were closed in the meantime.
        self._rewrite = None
        try:
            future.result()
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
        future = asyncio.get_running_loop().run_in_executor(self._executor, job, *args)
        self._job = future
        future.add_done_callback(self._on_job_done)
        return future

    def _on_job_done(self, _future: asyncio.Future[None]) -> None:
        self._job = None


class _Rewrite:
    """A new file that will replace the journal. It is synced first, so that durable outcomes stay durable."""

    def __init__(self, path: Path, records: Iterator[bytes], old_bytes: int) -> None:
        """Prepare to compact the journal at `path` into a new file.

        `records` hold the live state, and replace the first `old_bytes` of the old file.
        """
        self.path = path.with_name(path.name + ".new")
        self.fd = -1
        self.size_bytes = 0
        self._records = records
        self._old_bytes = old_bytes

    def run(self) -> None:
        """Write the compacted journal to a new file and fsync it. Runs in the journal's thread. Raises OSError."""
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        self.fd = os.open(self.path, flags, 0o600)
        self._write(MAGIC)
        for record in self._records:
            self._write(record)
        os.fsync(self.fd)

    def add_tail(self, old_fd: int, end_bytes: int) -> None:
        """Copy the records that were appended to the old file during the rewrite. Raises OSError."""
        offset = self._old_bytes
        while offset < end_bytes:
            data = os.pread(old_fd, min(COPY_CHUNK_BYTES, end_bytes - offset), offset)
            self._write(data)
            offset += len(data)

    def discard(self) -> None:
        """Close and delete the new file, leaving the old journal in place."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1
        with contextlib.suppress(OSError):
            self.path.unlink()

    def _write(self, data: bytes) -> None:
        _write_all(self.fd, data)
        self.size_bytes += len(data)


def _replay(path: Path) -> tuple[_JournalState, int, Ending]:
    """Rebuild the worker's state from its journal, up to the first invalid record.

    Returns the state, the length of the valid prefix, and what follows it.
    """
    state = _JournalState()
    with path.open("rb") as file:
        records = RecordReader(file)
        for body in records:
            try:
                change = _decode_change(body)
            except msgspec.DecodeError:
                records.reject()
                break
            if change.is_fresh:
                state = _JournalState()
            state.apply(change)
    return state, records.valid_bytes, records.ending


def _quarantine_tail(path: Path, from_byte: int) -> JournalCorruption:
    """Durably copy the journal's corrupt tail, from `from_byte` on, to `PATH.damaged` before it is truncated."""
    target = path.with_name(path.name + ".damaged")
    size_bytes = 0
    with path.open("rb") as source, open(target, "wb", opener=_open_private) as destination:
        source.seek(from_byte)
        while chunk := source.read(COPY_CHUNK_BYTES):
            size_bytes += destination.write(chunk)
        destination.flush()
        os.fsync(destination.fileno())
    return JournalCorruption(target, size_bytes)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _write_all(fd: int, data: bytes) -> None:
    written = os.write(fd, data)
    while written < len(data):
        written += os.write(fd, data[written:])


def _sync(fd: int, directory: Path | None) -> None:
    os.fdatasync(fd)
    if directory is not None:
        sync_directory(directory)
