"""Takes point-in-time snapshots of a directory while its program runs.

This is the pre-copy method used for live migration of virtual machines (Clark et al., NSDI 2005). `read_ahead` reads
changed files while the program runs. `capture` requires the program to be paused and reads only what may have changed
since. `store` uploads the result after the program continues.

The spool is a local file that buffers chunks until they are uploaded. A file's timestamps are *reliable* if any later
write is certain to change them, so the file need not be reread while they stay the same.
"""

import contextlib
import os
import stat
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from taskd.errors import TaskdError
from taskd.files.leftover_files import WORK
from taskd.files.results import State, file_state
from taskd.files.snapshots.chunks import ChunkSet, SnapshotStore, SpoolFull
from taskd.files.snapshots.index import CHUNK_BYTES, HOLE, INDEX_BYTES_MAX, InputFileRecord, SnapshotIndex, TreeNode
from taskd.files.snapshots.tree import content_signature, read_chunks, walk
from taskd.files.tar import NS_PER_S
from taskd.files.writing import OnBytes
from taskd.protocol.messages import PACKS_MAX
from taskd.util.system import mounts

NODES_MAX = 1_000_000
FILE_BYTES_MAX = 1 << 40  # A sparse file can be petabytes long, and its holes take up space in the index.
# Total over all files, because the index lives in the shim's memory, outside the task's limit. This allows for a few
# LMDB databases, which are commonly 1 TiB sparse files.
HOLE_BYTES_MAX = 4 << 40
TICK_NS = 20_000_000  # Two changes within this interval can produce the same timestamps.
COARSE_TICK_NS = 2 * NS_PER_S  # The same, for file systems without subsecond timestamps.
# On these, a program can modify a file through mmap without updating its timestamps.
_FILE_SYSTEMS_IN_MEMORY = ("tmpfs", "ramfs")

# Returns the inodes of the files that the program has open or mapped for writing.
FindOpenInodes = Callable[[], Collection[int]]


class StoredSnapshot(NamedTuple):
    """The archives that make up a complete snapshot."""

    index_name: str
    packs: tuple[str, ...]
    size_bytes: int


class DirectoryCapture:
    """Takes the snapshots of one attempt. Methods raise OSError, TaskdError, and whatever `on_progress` raises.

    Args:
        index: The known state of the directory, which this object keeps up to date.
        installed: Files that are reinstalled for every attempt. They are excluded while they match these states.
        on_progress: Called frequently with the number of bytes read since the last call.
    """

    def __init__(
        self,
        sandbox_root: str,
        index: SnapshotIndex,
        chunks: ChunkSet,
        installed: Mapping[bytes, State],
        find_open_inodes: FindOpenInodes,
        on_progress: OnBytes,
    ) -> None:
        self._sandbox_root = os.fsencode(sandbox_root)
        self._index = index
        self._chunks = chunks
        self._installed = installed
        self._find_open_inodes = find_open_inodes
        self._on_progress = on_progress
        self._checksum = 0  # of all names and states at the last `capture`
        self._has_reliable_times = mounts.file_system_type(os.stat(sandbox_root).st_dev) not in _FILE_SYSTEMS_IN_MEMORY

    def read_ahead(self, store: SnapshotStore) -> None:
        """Read the changed files while the program still runs, so that the pause for `capture` is short.

        If the spool fills up, its chunks are uploaded to `store` early.
        """
        nodes = self._index.nodes
        # A writer that is not in this list opens its file later, and so gives it a later timestamp.
        listed_ns = time.time_ns()
        open_inodes = self._find_open_inodes()
        for name, status in self._walk():
            previous = nodes.get(name)
            if not stat.S_ISREG(status.st_mode) or self._is_current(previous, status):
                continue
            is_reliable = status.st_ino not in open_inodes and self._is_ctime_reliable(status, listed_ns)
            with contextlib.suppress(OSError):  # The program changed the file. Any other error will recur in `capture`.
                if is_reliable or previous is None or not self._chunks.has_all(previous.packed_digests()):
                    nodes[name] = self._read_node(name, status, is_reliable=is_reliable, overflow=store)
                else:  # `capture` must reread the whole file anyway, but need not also spool the appended data.
                    self._spool_file(name, status.st_size, store, start=previous.size - previous.size % CHUNK_BYTES)

    def capture(self, overflow: SnapshotStore | None = None) -> None:
        """Update the index to the directory's current state, and spool the new chunks for `store` to upload.

        No process may modify the directory meanwhile.

        Args:
            overflow: Receives chunks if the spool fills up. If None, the network is not used.
        """
        previous_nodes = self._index.nodes
        nodes: dict[bytes, TreeNode] = {}
        now_ns = time.time_ns()
        open_inodes = self._find_open_inodes()
        self._checksum = 0
        for name, status in self._walk():
            self._checksum += hash((name, file_state(status)))
            previous = previous_nodes.get(name)
            if status.st_rdev:
                raise TaskdError(f"{os.fsdecode(name)!r} is a device")
            if not stat.S_ISREG(status.st_mode):
                nodes[name] = TreeNode.from_stat(
                    status, content_signature(self._sandbox_path(name), status, on_progress=lambda _: None)
                )
            elif previous is not None and status.st_ino not in open_inodes and self._is_current(previous, status):
                nodes[name] = previous
            else:
                is_reliable = status.st_ino not in open_inodes and self._is_ctime_reliable(status, now_ns)
                nodes[name] = self._read_node(name, status, is_reliable=is_reliable, overflow=overflow)
        self._index.nodes = nodes

    def require_unchanged(self) -> None:
        """Raise TaskdError if the directory has changed since the last `capture`."""
        if sum(hash((name, file_state(status))) for name, status in self._walk()) != self._checksum:
            raise TaskdError(
                "the directory is being modified by a process that cannot be paused, such as one in a Docker container"
            )

    def store(self, store: SnapshotStore) -> StoredSnapshot:
        """Complete the snapshot by uploading the new chunks and the index from the last `capture`."""
        chunks = self._chunks
        self.release_unused_chunks(store)
        chunks.store_spool(store)
        if len(chunks.packs) > PACKS_MAX:
            raise SpoolFull("the worker has too little free space for a directory of this size")
        self._index.packs = chunks.packs
        data = msgspec.msgpack.encode(self._index)
        if len(data) > INDEX_BYTES_MAX:
            raise TaskdError("the directory's file list is too large")
        name = store.put(len(data), lambda file: file.write(data))
        chunks.on_snapshot_complete()
        return StoredSnapshot(name, tuple(chunks.packs), len(data) + sum(pack.size for pack in chunks.packs.values()))

    def release_unused_chunks(self, store: SnapshotStore) -> None:
        """Release the chunks that no file references anymore."""
        self._chunks.keep_only({digest for node in self._index.nodes.values() for digest in node.packed_digests()})
        self._chunks.release_unused(store)

    def _walk(self) -> Iterator[tuple[bytes, os.stat_result]]:
        """Yield the name and stat result of each entry to snapshot.

        Files that taskd reinstalls for every attempt are skipped unless they were modified. Raises TaskdError if there
        are too many files, or too many holes in sparse files.
        """
        hole_bytes = 0
        for count, (name, status) in enumerate(walk(self._sandbox_root)):
            if count >= NODES_MAX:
                raise TaskdError(f"the directory has more than {NODES_MAX:,} files")
            hole_bytes += max(0, status.st_size - status.st_blocks * 512)
            if hole_bytes > HOLE_BYTES_MAX:
                name_text = os.fsdecode(os.path.basename(name))
                raise TaskdError(
                    f"the directory's sparse files, such as {name_text!r}, have more than 4 TiB of holes in total"
                )
            self._on_progress(0)
            if name not in self._installed or self._installed[name] != file_state(status):
                yield name, status

    def _is_current(self, previous: TreeNode | None, status: os.stat_result) -> bool:
        """Whether a file can be skipped: it is unchanged since `previous`, and all its chunks are still stored."""
        if previous is None or not self._has_reliable_times:
            return False
        return previous.matches_stat(status) and self._chunks.has_all(previous.packed_digests())

    def _is_ctime_reliable(self, status: os.stat_result, reference_ns: int) -> bool:
        """Whether any write after `reference_ns` is certain to change the file's ctime.

        It is not if the last write fell within the same clock tick. Git calls such files "racily clean".
        """
        tick_ns = TICK_NS if status.st_ctime_ns % NS_PER_S else COARSE_TICK_NS
        return self._has_reliable_times and status.st_ctime_ns < reference_ns - tick_ns

    def _read_node(
        self, name: bytes, status: os.stat_result, *, is_reliable: bool, overflow: SnapshotStore | None
    ) -> TreeNode:
        """Read a file and return its index node. Its chunks are spooled unless it is an unmodified input file.

        If its timestamps are unreliable, the node gets `changed_ns=0`, which makes the next pass reread the file.
        """
        path = self._sandbox_path(name)
        sent = self._index.history.sent.get(name)
        if (
            sent is not None
            and _may_be_unmodified(sent, status)
            and content_signature(path, status, self._on_progress) == sent.content
        ):
            node = TreeNode.from_stat(status, sent.content, is_sent=True)
        else:
            node = TreeNode.from_stat(status, self._spool_file(name, status.st_size, overflow))
        # If a directory was renamed, this name may have resolved to a different file.
        is_same_file = node.matches_stat(os.lstat(path))
        return node if is_reliable and is_same_file else replace(node, changed_ns=0)

    def _spool_file(self, name: bytes, size: int, overflow: SnapshotStore | None, start: int = 0) -> bytes:
        """Spool a file's chunks from offset `start`, and return their concatenated digests.

        A full spool is flushed to `overflow`. Raises SpoolFull if that is not possible.
        """
        if size > FILE_BYTES_MAX:
            raise TaskdError(f"{os.fsdecode(os.path.basename(name))!r} is larger than 1 TiB")
        digests = []
        for digest, data in read_chunks(self._sandbox_path(name), size, start):
            digests.append(digest)
            self._on_progress(len(data))
            if digest == HOLE:
                continue
            try:
                self._chunks.add(digest, data, name, size)
            except SpoolFull:
                if overflow is None or len(self._chunks.packs) >= PACKS_MAX:
                    raise
                self._chunks.store_spool(overflow, in_groups=False)
                self._chunks.add(digest, data, name, size)
        return b"".join(digests)

    def _sandbox_path(self, name: bytes) -> bytes:
        return self._sandbox_root + b"/" + name

    def largest_entry(self) -> tuple[str, int]:
        """Return the name and size in bytes of the largest top-level file or directory that the task has written.

        This is shown to the user when a snapshot fails.
        """
        sizes = Counter[bytes]({b".": 0})
        with contextlib.suppress(OSError):
            for name, status in walk(self._sandbox_root):
                previous = self._index.nodes.get(name)
                if stat.S_ISREG(status.st_mode) and not (previous is not None and previous.is_sent):
                    first, slash, _ = name.removeprefix(os.fsencode(f"{WORK}/")).partition(b"/")
                    sizes[first + slash] += status.st_size
        ((name, size_bytes),) = sizes.most_common(1)
        return name.decode(errors="replace"), size_bytes


def _may_be_unmodified(sent: InputFileRecord, status: os.stat_result) -> bool:
    """Whether an input file still has the mtime it was installed with, so comparing contents is worthwhile.

    Only regular files qualify. One that the task has hard-linked counts as modified.
    """
    return stat.S_ISREG(sent.mode) and sent.matches_mtime(status) and status.st_nlink == 1
