"""Results extracted from a snapshot match those that the directory itself would have produced."""

import io
import stat
import subprocess
from pathlib import Path

import msgspec
import pytest

from taskd.errors import ProtocolError
from taskd.files.archive import read_headers
from taskd.files.results import InputTree, ResultSearch, pack_results
from taskd.files.snapshots.index import DIGEST_BYTES, ChunkLocation, DirectoryHistory, Pack, SnapshotIndex, TreeNode
from taskd.files.snapshots.snapshot_results import SnapshotResults
from tests.support.snapshots import DirectoryStore, SnapshotSandbox

DIRECTORY = TreeNode(stat.S_IFDIR | 0o755, 0, 0, 1, 0)
DIGEST = b"d" * DIGEST_BYTES


def archive_from_snapshot(sandbox: SnapshotSandbox, script: str, start: str, patterns: list[str]) -> io.BytesIO:
    sandbox.prepare()
    sandbox.index.history.sandbox_roots.append(bytes(sandbox.root))
    subprocess.run(["sh", "-ec", script], cwd=sandbox.work, check=True)
    with (sandbox.store.path / sandbox.take_snapshot().index_name).open("rb") as index:
        results = SnapshotResults(index, start, patterns)
    results.write_skeleton(archive := io.BytesIO())
    for name in results.packs:
        with (sandbox.store.path / name).open("rb") as pack:
            results.fill(archive, name, pack)
    return archive


@pytest.fixture
def sandbox(tmp_path: Path) -> SnapshotSandbox:
    return SnapshotSandbox(tmp_path, DirectoryStore(tmp_path / "store"))


@pytest.mark.parametrize(("start", "patterns"), [("", ["."]), ("", ["**/last"]), ("src", ["../out", "b*"])])
def test_archive_from_snapshot_equals_archive_from_directory(
    sandbox: SnapshotSandbox, start: str, patterns: list[str]
) -> None:
    script = """mkdir -p src out/empty out/3; chmod 700 out/3; head -c 2500000 /dev/urandom > out/3/model
        truncate -s 3M out/sparse; echo end >> out/sparse; touch out/nothing; mkfifo out/pipe
        ln -s 3 out/last; ln -s "$PWD/out/last/../3/model" src/best; ln -s loop out/loop; ln -s . out/self"""
    archive = archive_from_snapshot(sandbox, script, start, patterns)
    search = ResultSearch(str(sandbox.work), start, patterns, InputTree({}, {}), bool)
    search.run()
    assert pack_results(search.members(), expected := io.BytesIO(), bool)
    assert archive.getvalue() == expected.getvalue()


def test_results_exclude_unchanged_input_files_and_symlinks_to_host_files(sandbox: SnapshotSandbox) -> None:
    for name in ("same", "changed"):
        (sandbox.sent / name).write_text("sent")
    script = "echo more >> changed; ln -s same alias; ln -s /etc/passwd a; ln -s ../../../../../../../../etc/passwd b"
    assert [header.name for header in read_headers(archive_from_snapshot(sandbox, script, "", ["*"]))] == ["changed"]


@pytest.mark.parametrize(
    ("name", "pack", "chunks"),
    [
        (b"work/../a", "a" * 64, {DIGEST: ChunkLocation(0, 5)}),
        (b"work/a", "../tasks", {DIGEST: ChunkLocation(0, 5)}),
        (b"work/a", "a" * 64, {DIGEST: ChunkLocation(0, 5000)}),
        (b"work/a", "a" * 64, {}),
    ],
)
def test_snapshot_index_with_path_traversal_or_invalid_chunks_is_rejected(
    name: bytes, pack: str, chunks: dict[bytes, ChunkLocation]
) -> None:
    nodes = {b"work": DIRECTORY, name: TreeNode(stat.S_IFREG | 0o644, 5, 0, 2, 0, DIGEST)}
    index = msgspec.msgpack.encode(SnapshotIndex("", DirectoryHistory(), nodes, {pack: Pack(5, chunks)}))
    with pytest.raises(ProtocolError):
        SnapshotResults(io.BytesIO(index), "", ["*"]).write_skeleton(io.BytesIO())


def test_truncated_snapshot_data_raises_instead_of_zero_filling_result_file(sandbox: SnapshotSandbox) -> None:
    sandbox.prepare()
    (sandbox.work / "model").write_text("weights")
    with (sandbox.store.path / sandbox.take_snapshot().index_name).open("rb") as index:
        results = SnapshotResults(index, "", ["model"])
    results.write_skeleton(archive := io.BytesIO())
    (pack,) = results.packs
    with pytest.raises(ProtocolError):
        results.fill(archive, pack, io.BytesIO((sandbox.store.path / pack).read_bytes()[:-1]))


@pytest.mark.slow
def test_exponential_symlink_expansion_is_stopped_by_file_count_limit(sandbox: SnapshotSandbox) -> None:
    script = "for n in $(seq 35); do mkdir $n; ln -s ../$((n + 1)) $n/a; ln -s ../$((n + 1)) $n/b; done"
    with pytest.raises(ProtocolError, match="too many files"):
        archive_from_snapshot(sandbox, script, "", ["1"])
