"""The store's writer process. It forks two readers for long reads: one for the node itself and one for users.

These are processes rather than threads, because a thread competing with a busy one waits for the GIL at every SQLite
step; see docs/decisions/0001-sqlite-writer-process.md. Each process has its own socket and exits when it closes, so it
outlives the daemon by at most one commit.

The arguments are DATABASE WRITER COMMITS READS SEARCHES: the path, the writer token in hex
(schema.StoreIdentity.writer), and the file descriptors of the three sockets.
"""

import contextlib
import os
import signal
import socket
from collections.abc import Callable
from pathlib import Path

import apsw
import msgspec

from taskd.errors import DatabaseCorrupt, DatabaseFull, StoreError
from taskd.store.sqlite import changes, queries, wire
from taskd.store.sqlite.reserve import BallastFile, allocate_shared_memory
from taskd.store.sqlite.schema import open_reader, open_writer, translate_error
from taskd.util.system import failpoints

# A checkpoint runs when the write-ahead log has this many pages. The next commit waits for the checkpoint: 2 to 5 ms,
# rarely 8.
CHECKPOINT_PAGES = 1000


class Writer:
    """The sole writer of a database. Writes one commit at a time."""

    def __init__(self, path: Path, writer_token: bytes) -> None:
        """Open the database. `writer_token` grants exclusive write access. Raises StoreError."""
        self._path = path
        self._writer_token = writer_token
        self._log_pages = 0
        self._fatal_error: StoreError | None = None
        self._reserve = BallastFile(path)
        try:
            self.connection = open_writer(path)
            self.connection.set_wal_hook(self._record_log_size)
            self._reserve.fill()
        except apsw.Error as error:
            raise translate_error(error, path) from error

    def commit(self, write: wire.Write) -> None:
        """Write a commit atomically and durably.

        Raises DatabaseFull if nothing was written, and StoreError if the outcome is unknown. After a disk error, all
        further commits fail. A failed fsync must never be retried: the kernel may have dropped the data and would
        report success.
        """
        if self._fatal_error is not None:
            raise self._fatal_error
        try:
            self._commit(write)
        except StoreError:
            self._roll_back()
            raise
        except apsw.Error as error:
            failure = translate_error(error, self._path)
            if isinstance(error, apsw.IOError | apsw.CorruptError | apsw.NotADBError):
                self._fatal_error = failure
            self._roll_back()
            if isinstance(error, apsw.FullError) and self._fatal_error is None and self._reserve.release():
                return self.commit(write)
            raise self._fatal_error or failure from error
        except (TypeError, ValueError, OverflowError) as error:  # A value that SQLite cannot hold.
            self._roll_back()
            raise StoreError(f"{self._path}: {error}") from error

    def _commit(self, write: wire.Write) -> None:
        """Apply the changes in one transaction, unless another taskd has taken over as the writer."""
        execute = self.connection.execute
        execute("BEGIN IMMEDIATE")
        if execute("SELECT value FROM meta WHERE key = 'writer'").get != self._writer_token:
            self._fatal_error = StoreError(f"{self._path} was opened by another taskd: this one has stopped writing")
            raise self._fatal_error
        changes.apply_write(self.connection, write)
        failpoints.hit("store.before_commit", with_parent=True)
        execute("COMMIT")
        failpoints.hit("store.after_commit", with_parent=True)

    def _roll_back(self) -> None:
        """Roll back the open transaction, if any. A failure is recorded as a fatal error instead of being raised."""
        try:
            if self.connection.in_transaction:
                self.connection.execute("ROLLBACK")
        except apsw.Error as error:
            self._fatal_error = translate_error(error, self._path)

    def _record_log_size(self, _connection: apsw.Connection, _name: str, log_pages: int) -> int:
        """WAL hook, called after each commit: record the size of the write-ahead log for `checkpoint`."""
        self._log_pages = log_pages
        return apsw.SQLITE_OK

    def checkpoint(self) -> None:
        """Checkpoint the write-ahead log if it is large enough."""
        if self._log_pages < CHECKPOINT_PAGES or self._fatal_error is not None:
            return
        self._log_pages = 0
        try:
            self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        except apsw.IOError as error:
            self._fatal_error = translate_error(error, self._path)
        except apsw.Error:
            pass  # A reader holds the log, or the disk is full. The log grows, and the next commit tries again.

    def maintain(self) -> None:
        """Checkpoint and restore the reserved disk space if needed. Call after sending a response."""
        self.checkpoint()
        self._reserve.fill()

    def close(self) -> None:
        """Checkpoint and close the database. After a disk error, skip the checkpoint."""
        self._reserve.release()
        if self._fatal_error is not None:
            self.connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self.connection.close()


def serve_commits(stream: socket.socket, database: Writer) -> None:
    """Serve wire.Write requests until the socket is closed."""

    def handle_request(body: bytes) -> wire.StoreResponse:
        try:
            database.commit(wire.decode_write(body))
        except StoreError as error:
            return wire.Failed(error.message, is_disk_full=isinstance(error, DatabaseFull))
        return wire.Written()

    _serve(stream, handle_request, after_response=database.maintain)


def serve_reads(stream: socket.socket, path: Path) -> None:
    """Serve wire.Read requests until the socket is closed."""
    try:
        connection = open_reader(path)
    except apsw.Error as error:
        return serve_error(stream, translate_error(error, path))
    with contextlib.suppress(apsw.Error):  # The next request reports the error.
        connection.pragma("user_version")  # The first read opens the write-ahead log, which may be removed later.

    def handle_request(body: bytes) -> wire.StoreResponse:
        try:
            match wire.decode_read(body):
                case wire.Scan(query, limit):
                    return wire.Rows(*queries.scan(connection, query, limit))
                case wire.ScanIds(suffix, before, limit):
                    return wire.Ids(*queries.scan_ids(connection, suffix, before, limit))
                case wire.Count(before, array):
                    return wire.Counts(*queries.count_array_tasks(connection, before, array))
                case wire.Unfinished(after):
                    return wire.Waiting(*queries.backlog(connection, after))
                case wire.ScanMissing(version_vector, after):
                    return wire.Rows(*queries.missing_rows(connection, version_vector, after))
                case wire.Fetch(ids):
                    return wire.Rows(*queries.fetch(connection, ids))
                case wire.ReadStates(ids):
                    return wire.States(queries.states(connection, ids))
                case wire.AllIds(after):
                    return wire.Ids(*queries.ids(connection, after))
                case wire.ScanFinished(before_utc, old_commits, after, limit):
                    return wire.Ids(*queries.purgeable_ids(connection, before_utc, old_commits, after, limit))
                case wire.ScanRetained(notability, before):
                    return wire.RetainedRows(*queries.retained(connection, notability, before))
                case wire.SumUsage(usage_query, after):
                    return wire.Sums(queries.usage(connection, usage_query, after))
                case wire.CopyInto(target):
                    connection.execute("VACUUM INTO ?", (os.fsdecode(target),))
                    return wire.Written()
        except apsw.Error as error:
            failure = translate_error(error, path)
            return wire.Failed(failure.message, is_damaged=isinstance(failure, DatabaseCorrupt))
        except msgspec.DecodeError as error:
            return wire.Failed(f"{path} is corrupt ({error}): restore a backup", is_damaged=True)
        except (TypeError, ValueError, OverflowError) as error:  # A value that SQLite cannot hold.
            return wire.Failed(f"{path}: {error}")

    with contextlib.closing(connection):
        return _serve(stream, handle_request)


def serve_error(stream: socket.socket, error: StoreError) -> None:
    """Respond to every request with the same error until the socket is closed."""
    _serve(stream, lambda _body: wire.Failed(error.message))


def _serve(
    stream: socket.socket,
    handle_request: Callable[[bytes], wire.StoreResponse],
    after_response: Callable[[], None] = lambda: None,
) -> None:
    """Serve requests and pings until the socket is closed. `after_response` runs after each non-ping response."""
    with stream, stream.makefile("rb") as requests:
        while (body := wire.receive(requests)) is not None:
            is_ping = body == wire.PING_BODY
            try:
                stream.sendall(wire.frame(wire.Alive(os.getpid()) if is_ping else handle_request(body)))
            except OSError:
                return  # The daemon is gone.
            if not is_ping:
                after_response()


def main(arguments: list[str]) -> None:
    """Run the database writer and fork its two readers, until the daemon closes their sockets.

    See the module docstring for `arguments`.
    """
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # These signals are meant for the daemon, which closes the sockets when it is done.
        signal.signal(signal_number, signal.SIG_IGN)
    database, writer_token, *fds = arguments
    path = Path(database)
    allocate_shared_memory(path)
    commits, *reads = (socket.socket(fileno=int(fd)) for fd in fds)
    readers = [_start_reader(stream, [commits, *reads], path) for stream in reads]
    for stream in reads:
        stream.close()
    try:
        database_writer = Writer(path, bytes.fromhex(writer_token))
    except StoreError as error:
        return serve_error(commits, error)
    serve_commits(commits, database_writer)
    for reader in readers:
        os.waitpid(reader, 0)
    database_writer.close()  # Closing the last connection empties the log.
    return None


def _start_reader(stream: socket.socket, streams: list[socket.socket], path: Path) -> int:
    """Fork a reader that serves `stream`, and return its PID."""
    reader = os.fork()
    if reader == 0:
        for other in streams:
            if other is not stream:
                other.close()
        serve_reads(stream, path)
        os._exit(0)
    return reader
