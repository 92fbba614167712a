"""Restores a snapshot into an attempt's empty sandbox root. The snapshot comes from another worker and is untrusted."""

import contextlib
import heapq
import os
import stat
import time
from collections.abc import Mapping, Sequence

from taskd.errors import ProtocolError
from taskd.files.snapshots.index import CHUNK_BYTES, CHUNK_MISSING_MESSAGE, SnapshotIndex, TreeNode
from taskd.files.snapshots.sent_files import InputFileOverlay
from taskd.files.tar import PERMISSIONS
from taskd.files.writing import OnBytes, write_content

TICKS_MAX = 500  # How many times a restore may wait for the next clock tick, which takes 1 to 10 ms.
TICK_S = 0.01
POLLS_MAX = 10  # per tick
# S_IFCHR is only ever device 0, an overlayfs whiteout.
_SPECIAL_FILE_TYPES = (stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR)


def restored_bytes(index: SnapshotIndex) -> int:
    """Return an upper bound on the disk space for a snapshot's packed files. Hard links count once."""
    by_inode = {node.inode: node for node in index.nodes.values()}
    return sum(min(node.size, CHUNK_BYTES * len(node.packed_digests())) for node in by_inode.values())


def restore(
    sandbox_root: str,
    index: SnapshotIndex,
    packs: Mapping[str, int],
    input_files: InputFileOverlay,
    on_progress: OnBytes,
) -> None:
    """Create all nodes of an index, and update the index with their new inodes and timestamps.

    Every node is newly created inside a directory from the index, so nothing is written through a symlink. Raises
    OSError, ProtocolError.

    Args:
        packs: Open pack descriptors, by name.
        input_files: The source of the input files that are unchanged.
    """
    prefix = os.fsencode(sandbox_root) + b"/"
    first_paths: dict[tuple[int, bytes], bytes] = {}  # by inode and content
    for name, node in index.nodes.items():
        path = prefix + name
        on_progress(0)
        if stat.S_ISDIR(node.mode):
            os.mkdir(path, 0o700)
        elif stat.S_ISLNK(node.mode) and b"\0" not in node.content:
            os.symlink(node.content, path)
        elif stat.S_IFMT(node.mode) in _SPECIAL_FILE_TYPES:
            os.mknod(path, stat.S_IFMT(node.mode))
        elif not node.is_file:
            raise ProtocolError(f"the snapshot has {os.fsdecode(name)!r}, which is not a file, a directory or a link")
        elif node.is_sent:
            input_files.restore(name)
        elif (first := first_paths.setdefault((node.inode, node.content), path)) != path:
            os.link(first, path, follow_symlinks=False)
        else:
            _write_file(path, node, index, packs, on_progress)
    for name, node in reversed(index.nodes.items()):  # Children first, because a directory may be read-only.
        _set_mtime(prefix + name, node)
        if not stat.S_ISLNK(node.mode):
            os.chmod(prefix + name, node.mode & (PERMISSIONS | stat.S_ISVTX))
    _order_change_times(prefix, index.nodes)
    for name, node in index.nodes.items():
        index.nodes[name] = TreeNode.from_stat(os.lstat(prefix + name), node.content, is_sent=node.is_sent)
    time.sleep(2 * TICK_S)  # Ensure that any later change gives a file a different timestamp.


def _write_file(
    path: bytes, node: TreeNode, index: SnapshotIndex, packs: Mapping[str, int], on_progress: OnBytes
) -> None:
    """Create a file from its chunks in the open packs. All-zero chunks become holes."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for offset, pack, chunk in index.locate_chunks(node):
            data = os.pread(packs[pack], chunk.size, chunk.offset) if pack in packs else b""
            if len(data) != chunk.size:
                raise ProtocolError(CHUNK_MISSING_MESSAGE)
            os.lseek(descriptor, offset, os.SEEK_SET)
            write_content(descriptor, [data], on_progress)
        os.ftruncate(descriptor, node.size)
    finally:
        os.close(descriptor)


def _set_mtime(path: bytes, node: TreeNode) -> None:
    os.utime(path, ns=(node.modified_ns, node.modified_ns), follow_symlinks=False)


def _order_change_times(prefix: bytes, nodes: Mapping[bytes, TreeNode]) -> None:
    """Touch everything that the task wrote, oldest first, to restore the original ctime order.

    Many programs find their latest checkpoint with `max(paths, key=os.path.getctime)`, and a ctime cannot be set
    directly. Files touched within one clock tick get equal ctimes, so this waits for a tick at each of the most
    significant gaps.
    """
    times_ns = {name: node.changed_ns or node.modified_ns for name, node in nodes.items() if not node.is_sent}
    names = sorted(times_ns, key=lambda name: (times_ns[name], nodes[name].modified_ns))
    after_gap = _significant_gaps([times_ns[name] for name in names])
    previous_ctime_ns = 0
    for position, name in enumerate(names):
        path = prefix + name
        with contextlib.suppress(PermissionError):
            _set_mtime(path, nodes[name])
            for _ in range(POLLS_MAX if position in after_gap else 0):
                if os.lstat(path).st_ctime_ns != previous_ctime_ns:
                    break
                time.sleep(TICK_S / POLLS_MAX)
                _set_mtime(path, nodes[name])
            previous_ctime_ns = os.lstat(path).st_ctime_ns


def _significant_gaps(times_ns: Sequence[int]) -> set[int]:
    """Choose the files before which a restore waits for a clock tick, to preserve their ctime order.

    Waiting is slow, so this returns at most TICKS_MAX positions in the ascending `times_ns`: those that follow the
    largest gaps relative to their age, which favors the newest files.
    """

    def significance(position: int) -> float:
        previous_ns = times_ns[position - 1]
        return (times_ns[position] - previous_ns) / (times_ns[-1] - previous_ns)

    gaps = (position for position in range(1, len(times_ns)) if times_ns[position] > times_ns[position - 1])
    return set(heapq.nlargest(TICKS_MAX, gaps, key=significance))
