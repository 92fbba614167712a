"""Online backups: a subprocess copies the database to a temporary file, which is streamed and then deleted."""

import asyncio
import os
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from taskd.daemon.logs import log
from taskd.errors import Conflict, DatabaseCorrupt, DiskFull, StoreError
from taskd.protocol.messages import NodeInfo
from taskd.store.sqlite.online_backup import CORRUPT_STATUS, Snapshot, describe
from taskd.store.sqlite.store import SQLiteStore
from taskd.util.formats.backup_file import FORMAT, READ_BYTES, Manifest, encode_prefix, encode_suffix
from taskd.util.formats.values import format_instant
from taskd.util.system import subprograms

_TEMPORARY_NAME = "backup.tmp"


class Backups:
    """Creates backups of a database, one at a time."""

    def __init__(self, store: SQLiteStore, node: NodeInfo, cluster: str, free_min_bytes: int) -> None:
        """`free_min_bytes` is the disk space that must remain free after the copy."""
        self._database = store.path
        self._target = store.path.with_name(_TEMPORARY_NAME)
        self._store = store
        self._node = node
        self._cluster = cluster
        self._free_min_bytes = free_min_bytes
        self._is_busy = False
        _remove_with_journal(self._target)  # Left over if a previous process was killed.

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the backup file in chunks. Raises Conflict, DiskFull or StoreError, but only before the first chunk."""
        if self._is_busy:
            raise Conflict("another backup is still running: wait for it to finish")
        needed_bytes = self._store.size_bytes() + self._free_min_bytes
        if self._store.free_bytes() < needed_bytes:
            raise DiskFull(
                f"a backup is written next to the database, and {self._database.parent} does not have enough space: "
                f"{needed_bytes >> 20} MiB must be free"
            )
        self._is_busy = True
        started_utc = time.time()
        try:
            snapshot = await (
                self._snapshot_deleted_database() if self._store.is_removed() else self._snapshot_in_subprocess()
            )
            with self._target.open("rb") as file:
                _remove_with_journal(self._target)
                node = self._node
                manifest = Manifest(
                    format=FORMAT,
                    made=format_instant(started_utc),
                    version=node.version,
                    cluster=self._cluster,
                    node_id=node.node_id,
                    node_name=node.name,
                    store_id=snapshot.store_id,
                    schema=snapshot.schema,
                    bytes=snapshot.bytes,
                    sha256=snapshot.sha256,
                )
                yield encode_prefix(manifest, started_utc)
                while chunk := await asyncio.to_thread(file.read, READ_BYTES):
                    yield chunk
                yield encode_suffix(manifest)
            log("info", "backup sent", size_bytes=snapshot.bytes, took_s=round(time.time() - started_utc, 3))
        finally:
            _remove_with_journal(self._target)
            self._is_busy = False

    async def _snapshot_deleted_database(self) -> Snapshot:
        """Copy a database whose files were deleted, using the store that still has them open.

        A subprocess would find no database at the path, or a different one.
        """
        _remove_with_journal(self._target)
        self._target.touch(0o600, exist_ok=False)
        await self._store.copy_into(self._target)
        return await asyncio.to_thread(describe, self._target)

    async def _snapshot_in_subprocess(self) -> Snapshot:
        """Copy the database in a subprocess, which is killed on cancellation."""
        try:
            process = subprocess.Popen(  # noqa: ASYNC220 # returns quickly
                subprograms.command("snapshot", self._database, self._target, os.getpid()),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=subprograms.environment(os.environ),
                process_group=0,
                umask=0o077,
            )
        except OSError as error:
            raise StoreError(f"cannot start the backup process: {error}") from error
        with process:
            try:
                output, _ = await asyncio.to_thread(process.communicate)
            finally:
                process.kill()
        if process.returncode:
            error_type = DatabaseCorrupt if process.returncode == CORRUPT_STATUS else StoreError
            raise self._store.record_if_corrupt(error_type(f"backup failed: {output.decode(errors='replace').strip()}"))
        return msgspec.json.decode(output, type=Snapshot)


def _remove_with_journal(path: Path) -> None:
    for name in (path, path.with_name(path.name + "-journal")):
        name.unlink(missing_ok=True)
