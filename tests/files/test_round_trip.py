"""A snapshot restores a directory exactly, uploads only what changed, and safely applies the user's edits."""

import os
import shutil
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

import msgspec
import pytest

from taskd.errors import ProtocolError, TaskdError
from taskd.files.archive import FETCHED_LIST
from taskd.files.snapshots import capture, chunks
from taskd.files.snapshots.chunks import PACKS_MERGED_ABOVE, ChunkSet, SpoolFull
from taskd.files.snapshots.former_paths import FormerPaths
from taskd.files.snapshots.index import CHUNK_BYTES, DirectoryHistory, InputFileRecord, SnapshotIndex, TreeNode
from taskd.files.snapshots.tree import chunk_digest
from taskd.files.staging import FileTransfer, Staging
from taskd.util.system import mounts
from tests.support.gate import NOT_APPLICABLE
from tests.support.runner_harness import needs_root
from tests.support.snapshots import DirectoryStore, SnapshotSandbox, content_of_tree

NAMES = ("a", "b", ".hidden", "caf\udce9", "new\nline")


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "store")


@pytest.fixture
def first(tmp_path: Path, store: DirectoryStore) -> SnapshotSandbox:
    return SnapshotSandbox(tmp_path / "first", store)


def write(directory: Path, files: dict[str, str], modified_utc: float | None = None) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        if modified_utc is not None:
            os.utime(directory / name, (modified_utc, modified_utc))


def texts(directory: Path) -> dict[str, str]:
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


def apply_random_change(work: Path, random: Random) -> None:
    directories = [Path(parent) for parent, _, _ in os.walk(work)]
    path, other = (random.choice(directories) / random.choice(NAMES) for _ in range(2))
    is_regular = not path.is_symlink() and not path.is_fifo()
    changes: list[Callable[[], object]] = [
        lambda: is_regular and path.write_bytes(random.randbytes(random.choice((0, 10, 10, 5000)))),
        lambda: is_regular and os.truncate(path, random.choice((3, CHUNK_BYTES + 1))),
        lambda: is_regular and path.chmod(random.choice((0o700, 0o755, 0o777))),
        lambda: is_regular and other.hardlink_to(path),
        lambda: path.symlink_to(random.choice((*NAMES, "..", "/nonexistent/file", str(other)))),
        lambda: os.utime(path, ns=(1, random.randrange(10**18)), follow_symlinks=False),
        lambda: path.rename(other),
        lambda: os.mkfifo(path),
        lambda: shutil.rmtree(path) if path.is_dir() else path.unlink(),
        lambda: (work.parent / "above").write_bytes(random.randbytes(5)),
        path.mkdir,
    ]
    with suppress(OSError):
        random.choice(changes)()


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 60))])
def test_each_attempt_restores_exact_tree_of_previous_attempt(tmp_path: Path, store: DirectoryStore, seed: int) -> None:
    random = Random(seed)
    index_name = ""
    expected = None
    for attempt in range(4):
        sandbox = SnapshotSandbox(tmp_path / str(attempt), store)
        write(sandbox.sent, {"a": "sent", "b/a": "also sent", "b/b/b": "deep"}, 1000)
        (sandbox.sent / "b/.hidden").symlink_to("a")
        sandbox.prepare(index_name)
        assert expected in (None, content_of_tree(sandbox.root))
        for _ in range(3):
            for _ in range(15):
                apply_random_change(sandbox.work, random)
            store.keep_only(snapshot := sandbox.take_snapshot())
        index_name = snapshot.index_name
        expected = content_of_tree(sandbox.root)


def test_snapshot_neither_rereads_nor_reuploads_unchanged_data(tmp_path: Path, first: SnapshotSandbox) -> None:
    if mounts.file_system_type(tmp_path.stat().st_dev) == "tmpfs":
        pytest.skip(NOT_APPLICABLE + "on tmpfs, all files are read again")
    (first.sent / "sent").write_bytes(os.urandom(CHUNK_BYTES))
    first.prepare()
    (first.work / "data").write_bytes(os.urandom(3 * CHUNK_BYTES))
    write(first.work, {"sparse": "", "__pycache__/module.pyc": "x" * CHUNK_BYTES})
    os.truncate(first.work / "sparse", 1 << 30)
    time.sleep(2 * capture.TICK_NS / 1e9)
    first.take_snapshot()
    assert first.store.sent_bytes // CHUNK_BYTES == 3
    first.read_bytes = 0
    for step in range(3 * PACKS_MERGED_ABOVE):
        write(first.work, {f"frame-{step}": str(step)})
        snapshot = first.take_snapshot()
        assert len(snapshot.packs) <= PACKS_MERGED_ABOVE + 2
    second = SnapshotSandbox(tmp_path / "second", first.store)
    shutil.copy(first.work / "sent", second.sent)
    second.prepare(snapshot.index_name)
    second.take_snapshot()
    assert first.read_bytes + second.read_bytes < 10_000
    (second.work / "data").rename(second.work / "renamed")
    with (second.work / "renamed").open("ab") as file:
        file.write(b"more")
    second.take_snapshot()
    assert (first.store.sent_bytes // CHUNK_BYTES, (second.work / "sparse").stat().st_blocks) == (3, 0)


def test_total_hole_size_of_sparse_files_is_limited(first: SnapshotSandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capture, "HOLE_BYTES_MAX", 5 * CHUNK_BYTES // 2)
    first.prepare()
    (first.work / "dense").write_bytes(os.urandom(3 * CHUNK_BYTES))
    write(first.work, {"a": "", "b": "", "c": ""})
    os.truncate(first.work / "a", CHUNK_BYTES)
    os.truncate(first.work / "b", CHUNK_BYTES)
    first.take_snapshot()
    os.truncate(first.work / "c", CHUNK_BYTES)
    with pytest.raises(TaskdError, match="the directory's sparse files"):
        first.take_snapshot()


def test_snapshot_data_lost_by_store_is_uploaded_again(tmp_path: Path, first: SnapshotSandbox) -> None:
    first.prepare()
    write(first.work, {"model": "1"})
    first.store.release(*first.take_snapshot().packs)
    second = SnapshotSandbox(tmp_path / "second", first.store)
    second.prepare(first.take_snapshot().index_name)
    assert texts(second.work) == {"model": "1"}


def test_snapshot_includes_large_files_that_exceed_limit_on_dedicated_pack_files(
    tmp_path: Path, first: SnapshotSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "DEDICATED_PACK_BYTES_MIN", 100)
    first.prepare()
    write(first.work, {f"shard-{number}": str(number) * 100 for number in range(chunks.DEDICATED_PACKS_MAX + 2)})
    write(first.work, {"log": "small"})
    snapshot = first.take_snapshot()
    assert len(snapshot.packs) == chunks.DEDICATED_PACKS_MAX + 1
    second = SnapshotSandbox(tmp_path / "second", first.store)
    second.prepare(snapshot.index_name)
    assert texts(second.work) == texts(first.work)


def test_pack_files_are_deleted_only_if_no_complete_snapshot_references_them(first: SnapshotSandbox) -> None:
    first.prepare()
    write(first.work, {"model": "1"})
    older = first.take_snapshot()
    write(first.work, {"model": "22"})
    first.capture.read_ahead(first.store)
    first.chunks.store_spool(first.store)
    write(first.work, {"model": "333"})
    newer = first.take_snapshot()
    assert set(os.listdir(first.store.path)) == {older.index_name, *older.packs, newer.index_name, *newer.packs}


@pytest.mark.parametrize("part", ["index", "pack"])
def test_restore_from_truncated_snapshot_fails(tmp_path: Path, first: SnapshotSandbox, part: str) -> None:
    first.prepare()
    write(first.work, {"model": "weights"})
    snapshot = first.take_snapshot()
    path = first.store.path / (snapshot.index_name if part == "index" else snapshot.packs[0])
    os.truncate(path, path.stat().st_size - 1)
    with pytest.raises(ProtocolError):
        SnapshotSandbox(tmp_path / "second", first.store).prepare(snapshot.index_name)


def test_snapshot_fails_if_directory_is_modified_while_task_is_paused(first: SnapshotSandbox) -> None:
    first.prepare()
    first.capture.capture()
    write(first.work, {"model": "1"})
    with pytest.raises(TaskdError, match="cannot be paused"):
        first.capture.require_unchanged()


def test_snapshot_larger_than_free_disk_is_uploaded_in_pieces_unless_task_is_paused(
    first: SnapshotSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ChunkSet, "_free_bytes", lambda _: 4 * CHUNK_BYTES)
    first.prepare()
    (first.work / "data").write_bytes(os.urandom(3 * CHUNK_BYTES))
    with pytest.raises(SpoolFull):
        first.capture.capture()
    assert first.store.sent_bytes == 0
    assert len(first.take_snapshot().packs) == 3


@pytest.mark.parametrize("start", ["copy", "directory"])
def test_edited_inputs_on_resume_replace_only_files_that_task_has_not_written(
    tmp_path: Path, first: SnapshotSandbox, start: str
) -> None:
    sent = ("train.py", "old/module.py", "touched", "model", "config", "database", "consumed", "becomes-directory")
    write(first.sent, dict.fromkeys(sent, "first"), 1000)
    write(first.sent, {"reverted": "first"}, 1000)
    first.prepare()
    write(first.work, {"epoch-1/weights": "1"}, 2000)
    first.take_snapshot()
    shutil.rmtree(first.work / "epoch-1")
    (first.work / "consumed").unlink()
    write(first.work, dict.fromkeys(("touched", "model", "config", "database", "epoch-2/weights"), "task"), 3000)
    write(first.work, {"synced.out": "task", "reverted": "task"}, 3000)
    (first.work / "latest").symlink_to("epoch-2")
    snapshot = first.take_snapshot()

    second = first if start == "directory" else SnapshotSandbox(tmp_path / "second", first.store)
    write(second.sent, {"train.py": "fixed", "config": "fixed", "new.py": "new", "becomes-directory/file": "new"}, 500)
    write(second.sent, {"touched": "first", "reverted": "first", "consumed": "first", "latest/weights": "1"}, 4000)
    write(second.sent, {"model": "fetched", "epoch-1/weights": "1", "synced.out": "older", "of-other-task": "x"}, 2000)
    write(second.sent, {FETCHED_LIST: '{"model": true, "epoch-1/weights": true, "of-other-task": false}'})
    started_utc = time.time()
    overlay_result = second.prepare(snapshot.index_name if start == "copy" else "")
    assert texts(second.work) == {
        "train.py": "fixed",
        **dict.fromkeys(("reverted", "config"), "task"),
        **dict.fromkeys(("new.py", "becomes-directory/file"), "new"),
        **dict.fromkeys(("touched", "model", "database", "epoch-2/weights", "synced.out"), "task"),
    }
    assert not {"old", "epoch-1"} & set(os.listdir(second.work))
    assert (second.work / "train.py").stat().st_mtime >= started_utc
    assert sorted(overlay_result.skipped) == [
        b"work/config",
        b"work/latest/weights",
        b"work/of-other-task",
        b"work/synced.out",
    ]


@pytest.mark.parametrize(
    ("of_task", "new", "is_added"),
    [
        ("ckpt/90", "ckpt/1", False),
        ("runs/monday/ckpt", "runs/tuesday/ckpt", False),
        ("src/log", "src/new.py", False),
        ("log", "new.py", True),
        ("ckpt/90", "lib/new.py", True),
        ("src/inner/log", "src/new.py", True),
        ("src/__pycache__/old.pyc", "src/new.py", True),
        ("src/p.egg-info/PKG-INFO", "src/new.py", True),
        ("src/target/CACHEDIR.TAG", "src/new.py", True),
        ("src/built.so", "src/new.py", True),
    ],
)
def test_new_input_files_are_not_added_on_resume_to_directories_with_task_output(
    first: SnapshotSandbox, of_task: str, new: str, is_added: bool
) -> None:
    code = {"src/old.py": "", "src/inner/old.py": ""}
    write(first.sent, code)
    first.prepare()
    write(first.work, {of_task: "task"})
    write(first.sent, {**code, new: "local"})
    withheld = first.prepare().skipped
    assert ((first.work / new).exists(), withheld) == (is_added, [] if is_added else [f"work/{new}".encode()])


def test_input_file_skipped_on_resume_stays_skipped_after_task_deletes_its_version(first: SnapshotSandbox) -> None:
    first.prepare()
    write(first.work, {"last": "90"})
    write(first.sent, {"last": "1"})
    first.prepare()
    (first.work / "last").unlink()
    first.prepare()
    assert texts(first.work) == {}


def test_restore_preserves_ctime_order(tmp_path: Path, first: SnapshotSandbox) -> None:
    first.prepare()
    models = [f"epoch-{epoch}/model" for epoch in (3, 1, 4, 2, 5)]
    for model in models:
        write(first.work, {model: "weights"}, modified_utc=1000)  # as `shutil.copy2` would
        write(first.work, {f"{model}-sample-{number}": "" for number in range(150)})
        time.sleep(0.05)
    second = SnapshotSandbox(tmp_path / "second", first.store)
    second.prepare(first.take_snapshot().index_name)
    if not first.capture._has_reliable_times:
        pytest.skip(f"{NOT_APPLICABLE}: snapshots of this file system have no change times")
    changed_ns = [(second.work / model).stat().st_ctime_ns for model in models]
    assert changed_ns == sorted(set(changed_ns))


def test_updated_input_file_is_written_on_resume_even_if_task_made_directory_read_only(first: SnapshotSandbox) -> None:
    write(first.sent, {"src/train.py": "first"})
    first.prepare()
    (first.work / "src").chmod(0o555)
    write(first.sent, {"src/train.py": "fixed"})
    (first.sent / "src/empty").mkdir()
    first.prepare()
    assert texts(first.work) == {"src/train.py": "fixed"}
    assert (first.work / "src/empty").is_dir()
    assert stat.S_IMODE((first.work / "src").stat().st_mode) == 0o555


def test_input_directory_does_not_replace_file_written_by_task(first: SnapshotSandbox) -> None:
    first.prepare()
    write(first.work, {"model": "weights"})
    write(first.sent, {"model/layers/dense.py": "code"})
    assert first.prepare().skipped == [b"work/model/layers/dense.py"]
    assert texts(first.work) == {"model": "weights"}


def test_new_dataset_replaces_old_symlink_on_resume_but_not_file_written_by_task(tmp_path: Path) -> None:
    write(tmp_path, {"cache/old": "old", "cache/new": "new", "work/rewritten": "task"})
    (tmp_path / "work/linked").symlink_to(tmp_path / "cache/old")
    staging = Staging(FileTransfer(socket="", key=""), str(tmp_path / "work"), names={}, on_progress=lambda _: None)
    for name in ("linked", "rewritten"):
        staging.link_data(name, str(tmp_path / "cache/new"), modified_ns=None, is_resumed=True)
    assert texts(tmp_path) == {"cache/old": "old", "cache/new": "new", "work/linked": "new", "work/rewritten": "task"}


DIRECTORY = TreeNode(stat.S_IFDIR | 0o755, 0, 0, 1, 0)
FILE = TreeNode(stat.S_IFREG | 0o644, 0, 0, 2, 0)
LINK_OUT = TreeNode(stat.S_IFLNK | 0o777, 0, 0, 3, 0, b"../../../outside")


@pytest.mark.parametrize(
    "nodes",
    [
        {b"work/out": LINK_OUT, b"work/out/planted": FILE},
        {b"work/../../../outside/planted": FILE},
        {b"work/device": TreeNode(stat.S_IFBLK | 0o666, 0, 0, 4, 0)},
        {b"work/out": LINK_OUT},
    ],
)
def test_malicious_snapshot_cannot_write_outside_sandbox(
    tmp_path: Path, first: SnapshotSandbox, nodes: dict[bytes, TreeNode]
) -> None:
    write(tmp_path / "outside", {"victim": "mine"})
    before = content_of_tree(tmp_path / "outside")
    victim = InputFileRecord(FILE.mode, chunk_digest(b"mine"), 0)
    history = DirectoryHistory(dict.fromkeys((b"work/out/victim", b"../../outside/victim"), victim))
    data = msgspec.msgpack.encode(SnapshotIndex("", history, {b"work": DIRECTORY} | nodes, {}))
    write(first.sent, {"out/planted": "sent"})
    with suppress(ProtocolError):
        first.prepare(first.store.put(len(data), lambda file: file.write(data)))
    assert content_of_tree(tmp_path / "outside") == before
    assert not (first.work / "device").exists()


def test_sandbox_paths_of_earlier_attempts_link_to_current_sandbox(tmp_path: Path) -> None:
    new, missing, stale = (tmp_path / root / "owner-chain" for root in ("new", "missing", "stale"))
    write(new, {"work/model": "new"})
    write(stale, {"work/model": "old"})
    former = FormerPaths(str(new), map(bytes, (missing, stale, new, tmp_path / "foreign")))
    former.link()
    assert [(path / "work/model").read_text() for path in (missing, stale)] == ["new", "new"]
    shutil.rmtree(stale)
    assert (former.find_unsafe_path(), (stale / "work/model").read_text()) == ("", "new")
    shutil.rmtree(stale)
    write(stale, {"work/model": "astray"})
    assert former.find_unsafe_path() == f"{stale}/work"
    former.remove()
    assert sorted(os.listdir(tmp_path)) == ["new", "stale"]


def test_directory_at_earlier_sandbox_path_is_put_back_when_link_is_removed(tmp_path: Path) -> None:
    new, old = (tmp_path / root / "owner-chain" for root in ("new", "old"))
    write(new, {"work/model": "new"})
    write(old, {"work/model": "old"})
    former = FormerPaths(str(new), [bytes(old)])
    former.link()
    former.remove()
    assert texts(old) == {"work/model": "old"}


@needs_root
def test_earlier_sandbox_path_inside_another_users_directory_is_reported_unsafe(tmp_path: Path) -> None:
    write(tmp_path, {"new/owner-chain/work/model": "new"})
    squatted = tmp_path / "open/state"
    squatted.mkdir(parents=True)
    squatted.parent.chmod(0o1777)
    os.chown(squatted, 47102, 47102)
    former = FormerPaths(str(tmp_path / "new/owner-chain"), [bytes(squatted / "owner-chain")])
    former.link()
    assert former.find_unsafe_path() == str(squatted)
    former.remove()
