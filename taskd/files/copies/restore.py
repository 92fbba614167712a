"""Restores a copy into an attempt's empty top directory. Another worker made the copy, so nothing in it is trusted."""

from __future__ import annotations

import contextlib
import heapq
import os
import stat
import time
from collections.abc import Mapping

from taskd.errors import ProtocolError
from taskd.files.copies.index import CHUNK_BYTES, PART_MISSING, CopyIndex, TreeNode
from taskd.files.copies.sent_files import SentFiles
from taskd.files.tar import PERMISSIONS
from taskd.files.writing import OnBytes, write_content

ORDERED_MAX = 100  # This many of the newest names each get a tick of the clock of their own.
TICK_S = 0.01
_WITHOUT_CONTENT = (stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR)  # The last is only device 0, a whiteout of overlayfs.


def restored_bytes(index: CopyIndex) -> int:
    """An upper bound for the disk space that the packed files of a copy need. Hard links count once."""
    by_inode = {node.inode: node for node in index.nodes.values()}
    return sum(min(node.size, CHUNK_BYTES * len(node.packed_digests())) for node in by_inode.values())


def restore(top: str, index: CopyIndex, packs: Mapping[str, int], sent: SentFiles, on_bytes: OnBytes) -> None:
    """Create all nodes of an index, and give the index their new inodes and times. Raises OSError, ProtocolError.

    Each node is new, and is made in a directory of the index. So nothing is written through a link.

    Args:
        packs: The open packs, by name.
        sent: The source of the files that were sent, and have not changed.
    """
    prefix = os.fsencode(top) + b"/"
    first_paths: dict[tuple[int, bytes], bytes] = {}  # by inode and content
    for name, node in index.nodes.items():
        path = prefix + name
        on_bytes(0)
        if stat.S_ISDIR(node.mode):
            os.mkdir(path, 0o700)
        elif stat.S_ISLNK(node.mode) and b"\0" not in node.content:
            os.symlink(node.content, path)
        elif stat.S_IFMT(node.mode) in _WITHOUT_CONTENT:
            os.mknod(path, stat.S_IFMT(node.mode))
        elif not node.is_file:
            raise ProtocolError(f"the copy has {os.fsdecode(name)!r}, which is not a file, a directory or a link")
        elif node.is_sent:
            sent.restore(name)
        elif (first := first_paths.setdefault((node.inode, node.content), path)) != path:
            os.link(first, path, follow_symlinks=False)
        else:
            _write_file(path, node, index, packs, on_bytes)
    for name, node in reversed(index.nodes.items()):  # A directory may forbid changes, so its contents come first.
        _set_time(prefix + name, node)
        if not stat.S_ISLNK(node.mode):
            os.chmod(prefix + name, node.mode & (PERMISSIONS | stat.S_ISVTX))
    _order_change_times(prefix, index.nodes)
    for name, node in index.nodes.items():
        index.nodes[name] = TreeNode.of(os.lstat(prefix + name), node.content, is_sent=node.is_sent)
    time.sleep(2 * TICK_S)  # From now on, each change gives a file another time.


def _write_file(path: bytes, node: TreeNode, index: CopyIndex, packs: Mapping[str, int], on_bytes: OnBytes) -> None:
    """Create a file from its chunks in the open packs. Chunks of zeros become holes."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for offset, pack, chunk in index.chunks_of(node):
            data = os.pread(packs[pack], chunk.size, chunk.offset) if pack in packs else b""
            if len(data) != chunk.size:
                raise ProtocolError(PART_MISSING)
            os.lseek(descriptor, offset, os.SEEK_SET)
            write_content(descriptor, [data], on_bytes)
        os.ftruncate(descriptor, node.size)
    finally:
        os.close(descriptor)


def _set_time(path: bytes, node: TreeNode) -> None:
    os.utime(path, ns=(node.modified_ns, node.modified_ns), follow_symlinks=False)


def _order_change_times(prefix: bytes, nodes: Mapping[bytes, TreeNode]) -> None:
    """Touch the newest files that the task wrote, oldest first, so that their ctimes are in the order of their mtimes.

    Many programs find their last checkpoint with `max(paths, key=os.path.getctime)`, and a ctime cannot be set.
    """
    written = (name for name, node in nodes.items() if not node.is_sent)
    previous_ctime_ns = 0
    for name in reversed(heapq.nlargest(ORDERED_MAX, written, key=lambda name: nodes[name].modified_ns)):
        path = prefix + name
        with contextlib.suppress(PermissionError):
            _set_time(path, nodes[name])
            if os.lstat(path).st_ctime_ns == previous_ctime_ns:
                time.sleep(TICK_S)
                _set_time(path, nodes[name])
            previous_ctime_ns = os.lstat(path).st_ctime_ns
