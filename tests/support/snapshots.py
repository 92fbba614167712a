"""Takes and restores directory snapshots with the shim's code, using a local directory as the file store."""

import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from taskd.files.archive import HashingWriter, WriteArchive
from taskd.files.snapshots.capture import DirectoryCapture, StoredSnapshot
from taskd.files.snapshots.chunks import ChunkSet
from taskd.files.snapshots.index import DirectoryHistory, SnapshotIndex, decode_index
from taskd.files.snapshots.restore import restore
from taskd.files.snapshots.sent_files import InputFileOverlay
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.cgroups import Cgroup


class DirectoryStore:
    """A SnapshotStore backed by a directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.sent_bytes = 0
        path.mkdir(exist_ok=True)

    def check_space(self, size_bytes: int) -> None:
        pass

    def put(self, size_bytes: int, write: WriteArchive) -> str:
        with (self.path / "new").open("wb") as file:
            write(archive := HashingWriter(file))
        assert archive.bytes == size_bytes
        self.sent_bytes += size_bytes
        (self.path / "new").rename(self.path / archive.name)
        return archive.name

    def has(self, name: str) -> bool:
        return (self.path / name).exists()

    def release(self, name: str) -> None:
        (self.path / name).unlink()

    def on_bytes_read(self, size_bytes: int) -> None:
        pass

    def abort(self, error: Exception) -> None:
        pass

    def keep_only(self, snapshot: StoredSnapshot) -> None:
        for name in set(os.listdir(self.path)) - {snapshot.index_name, *snapshot.packs}:
            self.release(name)


class SnapshotSandbox:
    """One attempt's sandbox under `home`. Put the input files in `sent`, then call `prepare`."""

    def __init__(self, home: Path, store: DirectoryStore) -> None:
        self.root = home / "top"
        self.work = self.root / "work"
        self.sent = home / "sent/work"
        self.store = store
        self.read_bytes = 0
        self.index = SnapshotIndex("", DirectoryHistory(), {}, {})
        self.root.mkdir(parents=True)
        self.sent.mkdir(parents=True)

    def prepare(self, index_name: str = "") -> InputFileOverlay:
        """Restore the snapshot with this index. Without one, start from the directory's current contents."""
        if index_name:
            self.index = decode_index((self.store.path / index_name).read_bytes())
        sent = InputFileOverlay(str(self.root), str(self.sent.parent), self.index.history, bool)
        if index_name:
            with ExitStack() as stack:
                packs = {it: stack.enter_context((self.store.path / it).open("rb")).fileno() for it in self.index.packs}
                restore(str(self.root), self.index, packs, sent, bool)
        if self.work.exists():
            sent.overlay(lambda name: name.endswith(b".out"), start=b"work/", provided={b"work/src/built.so"})
        else:
            sent.move_all()
        self.chunks = ChunkSet(str(self.root.parent), self.index.packs)
        self.capture = DirectoryCapture(str(self.root), self.index, self.chunks, {}, self._find_written, self._count)
        return sent

    def take_snapshot(self) -> StoredSnapshot:
        """Snapshot the directory, which no process may be changing."""
        self.chunks.discard_stale_packs(self.store)
        self.capture.read_ahead(self.store)
        self.capture.capture()
        return self.capture.store(self.store)

    def _find_written(self) -> set[int]:
        return process_tree.inodes_open_for_writing(process_tree.descendants(), str(self.root))

    def _count(self, size_bytes: int) -> None:
        self.read_bytes += size_bytes


@contextmanager
def new_cgroup() -> Iterator[Path]:
    """Create a temporary v2 cgroup. It supports freezing even without controllers."""
    roots = [it for it in ("/sys/fs/cgroup/unified", "/sys/fs/cgroup") if os.access(f"{it}/cgroup.threads", os.W_OK)]
    if not roots:
        pytest.skip("needs permission to create cgroups")
    path = Path(tempfile.mkdtemp(prefix="test-", dir=roots[0]))
    path.chmod(0o755)
    try:
        yield path
    finally:
        for group in (*filter(Path.is_dir, path.iterdir()), path):
            Cgroup(group).remove()


def content_of_tree(root: Path) -> dict[str, object]:
    """Return everything observable under a directory, except inode numbers and ctimes."""
    found: dict[str, object] = {}
    for parent, directories, files in os.walk(root):
        for path in (Path(parent, name) for name in (*directories, *files)):
            status = path.lstat()
            content: object = None
            if stat.S_ISREG(status.st_mode):
                content = path.read_bytes(), status.st_nlink
            elif stat.S_ISLNK(status.st_mode):
                content = os.readlink(path)
            found[str(path.relative_to(root))] = status.st_mode, status.st_mtime_ns, content
    return found
