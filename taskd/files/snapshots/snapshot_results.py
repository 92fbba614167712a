"""Builds a result archive from a snapshot, for a task that could not return its files.

The snapshot comes from a worker and is untrusted. This also runs in clients, including on Windows.
"""

import errno
import os
import posixpath
import re
import stat
from collections import defaultdict
from collections.abc import Sequence
from typing import BinaryIO

from taskd.errors import ProtocolError
from taskd.files import tar
from taskd.files.archive import Member
from taskd.files.leftover_files import WORK
from taskd.files.patterns import matches
from taskd.files.results import InputTree, ResultSearch, file_state, result_name
from taskd.files.snapshots.index import (
    CHUNK_MISSING_MESSAGE,
    INDEX_BYTES_MAX,
    ChunkLocation,
    SnapshotIndex,
    TreeNode,
    decode_index,
)
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN

LINKS_MAX = 40  # per path resolution, as in Linux
# Limits for the search, because a few directory symlinks can produce billions of paths.
LOOKUPS_MIN = 100_000
LOOKUPS_PER_NODE = 20


class SnapshotResults:
    """Selects the files in a snapshot that match some patterns, and writes them as a tar archive.

    Call `write_skeleton`, then `fill` for each of `packs`. Methods raise OSError and TaskdError.

    Args:
        index_file: The snapshot's index.
        start: The command's working directory, relative to its scratch directory.
        patterns: Patterns of files to include, relative to `start`.
        excluded: Patterns of files to leave out.
    """

    def __init__(self, index_file: BinaryIO, start: str, patterns: Sequence[str], excluded: Sequence[str] = ()) -> None:
        self.warnings: list[str] = []
        self._index = decode_index(index_file.read(INDEX_BYTES_MAX))
        self._tree = _SnapshotTree(self._index)
        # Each chunk is paired with its offset in the archive.
        self._chunks_by_pack: defaultdict[str, list[tuple[int, ChunkLocation]]] = defaultdict(list)
        start = posixpath.normpath(f"{WORK}/{start}")
        search = ResultSearch("", start, patterns, self._tree.sent(), self._warn, tree=self._tree)
        search.run()
        included = (member for member in search.members() if not matches(result_name(member.name), excluded))
        # A symlink can point to an input file, whose content is not in any pack.
        self.members = [member for member in included if not (member.is_file and self._tree.nodes[member.path].is_sent)]

    def _warn(self, text: str) -> None:
        """Record a warning, stripping the internal WORK prefix from the quoted file name."""
        self.warnings.append(text.replace(f"'{WORK}/", "'", 1))

    @property
    def size_bytes(self) -> int:
        return sum(member.size for member in self.members)

    @property
    def packs(self) -> dict[str, int]:
        """The size of each required pack, by archive name. Valid after `write_skeleton`."""
        return {name: self._index.packs[name].size for name in self._chunks_by_pack}

    def write_skeleton(self, archive: BinaryIO) -> None:
        """Write the result archive's tar headers to an empty file, leaving gaps for `fill` to copy content into."""
        for member in self.members:
            archive.write(tar.encode(member))
            if member.is_file:
                self._reserve(self._tree.nodes[member.path], archive)
        archive.write(tar.END)
        archive.seek(0)

    def _reserve(self, node: TreeNode, archive: BinaryIO) -> None:
        """Leave a gap in the archive for a file's content, and record where `fill` must write each of its chunks."""
        start = archive.tell()
        for offset, pack, chunk in self._index.locate_chunks(node):
            if chunk.size > node.size - offset or not re.fullmatch(ARCHIVE_NAME_PATTERN, pack):
                raise ProtocolError("the snapshot is corrupt: a chunk of a file is invalid")
            self._chunks_by_pack[pack].append((start + offset, chunk))
        archive.seek(start + node.size + len(tar.padding(node.size)))

    def fill(self, archive: BinaryIO, name: str, pack: BinaryIO) -> None:
        """Copy the chunks of pack `name` into the gaps that `write_skeleton` left, then rewind `archive`.

        Call this once for each of `packs`.
        """
        for archive_offset, chunk in self._chunks_by_pack[name]:
            pack.seek(chunk.offset)
            data = pack.read(chunk.size)
            if len(data) != chunk.size:
                raise ProtocolError(CHUNK_MISSING_MESSAGE)
            archive.seek(archive_offset)
            archive.write(data)
        archive.seek(0)


class _SnapshotTree:
    """Presents a snapshot's index as a SearchedTree for ResultSearch.

    The root's path is empty, and all other paths start with a slash.
    """

    def __init__(self, index: SnapshotIndex) -> None:
        """Index the entries by path. Lookups are limited: a few directory symlinks can yield billions of paths."""
        self.nodes = {_tree_path(name): node for name, node in index.nodes.items()}
        self._history = index.history
        self._basenames: defaultdict[str, list[str]] = defaultdict(list)
        for path in self.nodes:
            parent, _, basename = path.rpartition("/")
            self._basenames[parent].append(basename)
        self.nodes[""] = TreeNode(stat.S_IFDIR | 0o700, 0, 0, 0, 0)
        self._lookups_remaining = LOOKUPS_MIN + LOOKUPS_PER_NODE * len(self.nodes)

    def sent(self) -> InputTree:
        """Return the symlinks that the user sent, and the input files and directories that are unchanged."""
        states = {}
        links = {}
        for name, sent in self._history.sent.items():
            text = tar.name_text(name)
            node = self.nodes.get(_tree_path(name))
            if stat.S_ISLNK(sent.mode):
                links[text] = tar.Header(text, sent.mode, target=tar.name_text(sent.content))
            elif node is not None:
                is_still_directory = stat.S_ISDIR(sent.mode) and stat.S_ISDIR(node.mode)
                if node.is_sent or is_still_directory:
                    states[text] = file_state(self.status(_tree_path(name)))
        return InputTree(states, links)

    def basenames(self, path: str) -> list[str]:
        return self._basenames[path]

    def status(self, path: str) -> os.stat_result:
        """Build the result that `os.lstat` would give for a node of the index."""
        node = self._get_node(path.removesuffix("/"))
        times = {"st_mtime_ns": node.modified_ns, "st_ctime_ns": node.changed_ns}
        # Fields: mode, inode, device, link count, uid, gid, size, and three times in integer seconds.
        return os.stat_result((node.mode, node.inode, 0, 1, 0, 0, node.size, 0, 0, 0), times)

    def member(self, name: str, path: str, status: os.stat_result) -> Member:
        node = self.nodes[path]
        target = tar.name_text(node.content) if stat.S_ISLNK(node.mode) else ""
        return Member(name, node.mode, node.size if node.is_file else 0, status.st_mtime_ns, target, path)

    def resolve(self, path: str) -> str:
        """Resolve all symlinks in a path within the snapshot, like `os.path.realpath`. Raises OSError."""
        resolved = ""
        components = path.split("/")[::-1]
        link_count = 0
        while components:
            component = components.pop()
            if component == ".." and resolved:
                next_path = resolved.rpartition("/")[0]
            else:
                next_path = resolved if component in ("", ".") else f"{resolved}/{component}"
            node = self._get_node(next_path)
            if not stat.S_ISLNK(node.mode):
                resolved = next_path
                continue
            link_count += 1
            if link_count > LINKS_MAX:
                raise OSError(errno.ELOOP, "too many levels of symbolic links")
            target = node.content
            if target.startswith(b"/"):
                resolved = ""
                target = self._relative_to_root(target)
            components += reversed(tar.name_text(target).split("/"))
        return resolved

    def _relative_to_root(self, target: bytes) -> bytes:
        """Convert an absolute symlink target to a path in the snapshot. Raises OSError if it points outside."""
        for sandbox_root in self._history.sandbox_roots:
            if target.startswith(sandbox_root + b"/"):
                return target.removeprefix(sandbox_root)
        raise OSError(errno.ENOENT, "the link points outside the snapshot")

    def _get_node(self, path: str) -> TreeNode:
        """Return the node at a path. Lookups are limited, because a few symlinks can produce billions of paths."""
        self._lookups_remaining -= 1
        if self._lookups_remaining < 0:
            raise ProtocolError("the links in the snapshot resolve to too many files: use a narrower pattern")
        if path not in self.nodes:
            raise OSError(errno.ENOENT, "the link's target is not in the snapshot")
        return self.nodes[path]


def _tree_path(name: bytes) -> str:
    """Convert a name in the index to its path in a _SnapshotTree."""
    return f"/{tar.name_text(name)}"
