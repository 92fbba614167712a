"""What the archive store retains, rejects and deletes."""

import errno
import os
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from taskd.config.settings import Config, NodeSection, SchedulerSection
from taskd.core.tasks.checkpoints import SnapshotId
from taskd.errors import Conflict, DiskFull, TooLarge
from taskd.fileserver.blob_store import (
    EXPIRED_UTC,
    FILE_OVERHEAD_BYTES,
    SPARE_UTC,
    UNREFERENCED_TTL_S,
    UPLOADER_SUFFIX,
    ArchiveStore,
    Upload,
    Uploader,
    parse_uploader,
)
from taskd.fileserver.eviction import StoreEvictor
from taskd.schema.cluster import FileStore, OwnerFiles
from tests.support.file_nodes import sha256_hex

MIB = 1 << 20
DAY_S = 86_400.0


def open_store(directory: Path, *, is_cache: bool = False, free_min_bytes: int = 0) -> ArchiveStore:
    """Open a store with a 20 MiB limit."""
    scheduler = SchedulerSection(finished_age_max=DAY_S, free_disk_min_bytes=free_min_bytes)
    store = ArchiveStore(
        directory / "files", Config(NodeSection(files_max=20 * MIB), scheduler=scheduler), is_cache=is_cache
    )
    store.open()
    return store


def add(store: ArchiveStore, content: bytes, *, source: str = "", is_result: bool = False) -> str:
    upload = store.receive(sha256_hex(content), len(content), uploader=Uploader(machine=source), is_result=is_result)
    try:
        upload.write(content)
        upload.commit()
    finally:
        upload.close()
        store.finish_upload(upload)
    return sha256_hex(content)


def content(number: int, mib: int = 1) -> bytes:
    return bytes([number]) * (mib * MIB - FILE_OVERHEAD_BYTES)


def test_upload_with_digest_mismatch_is_discarded(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    upload = store.receive(sha256_hex(b"good"), 4)
    upload.write(b"evil")
    with pytest.raises(Conflict):
        upload.commit()
    upload.close()
    assert list((tmp_path / "files").iterdir()) == []


def test_duplicate_upload_does_not_modify_sender_metadata_file_open_for_reading(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    name = add(store, b"twice", source="lab1")
    with store.path(name).with_suffix(UPLOADER_SUFFIX).open() as reader:
        add(store, b"twice", source="lab2")
        assert parse_uploader(reader.read()) == Uploader(machine="lab1")


def test_input_uploads_cannot_use_store_space_reserved_for_results(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    for number in range(18):
        add(store, content(number))
    with pytest.raises(DiskFull, match="files_max"):
        add(store, content(18))
    for number in range(18, 20):
        add(store, content(number), is_result=True)
    with pytest.raises(DiskFull):
        add(store, content(20), is_result=True)
    os.unlink(tmp_path / "files" / sha256_hex(content(0)))  # As the daemon does.
    store._counted_at = 0.0
    add(store, content(20), is_result=True)


def test_machine_with_worker_key_is_limited_to_quarter_of_store(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    for number in range(5):
        add(store, content(number), source="10.0.0.7", is_result=True)
    with pytest.raises(DiskFull, match=r"a quarter of it, the most for 10\.0\.0\.7"):
        add(store, content(5), source="10.0.0.7", is_result=True)
    add(store, content(5), source="10.0.0.8")


def test_cache_evicts_least_recently_used_first(tmp_path: Path) -> None:
    store = open_store(tmp_path, is_cache=True)
    names = [add(store, content(number, 5)) for number in range(4)]
    for age_s, name in enumerate(names):
        os.utime(store.path(name), (0, 1000 - age_s))
    store.renew(names[3])
    add(store, content(4, 5))
    with pytest.raises(DiskFull):
        add(store, content(5, 21))
    assert [store.path(name).exists() for name in names] == [True, True, False, True]


def test_evictable_worker_files_count_as_free_disk_but_do_not_raise_store_size_limit(tmp_path: Path) -> None:
    add(open_store(tmp_path), content(0, 15))
    store = open_store(tmp_path, free_min_bytes=1 << 49)
    with pytest.raises(DiskFull, match="nearly full"):
        add(store, content(1))
    store.worker_evictable_bytes = 1 << 49
    add(store, content(1))
    with pytest.raises(DiskFull, match="files_max"):
        add(store, content(2, 10))


def test_upload_to_full_disk_leaves_no_partial_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DiskFull, match="nearly full"):
        add(open_store(tmp_path, free_min_bytes=1 << 49), b"")
    store = open_store(tmp_path)

    def full(file: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(DiskFull, match="free up space"):
            add(store, content(1))
    assert list((tmp_path / "files").iterdir()) == []
    add(store, content(1, 18))  # All the space is free again.


def test_partial_files_of_dead_process_are_removed_on_open(tmp_path: Path) -> None:
    (tmp_path / "files").mkdir()
    upload = Upload(open_store(tmp_path).path(sha256_hex(b"x")), 1, 0.0, Uploader(), "head")
    upload.write(b"x")
    open_store(tmp_path)
    assert list((tmp_path / "files").iterdir()) == []
    upload.close()


def test_unreferenced_archives_are_deleted_after_an_hour(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, now = open_store(tmp_path), time.time()
    sent, used = add(store, b"sent"), add(store, b"used")
    result = add(store, b"result", is_result=True)
    assert store.renew(used)
    assert not store.renew(sha256_hex(b"something else"))
    assert not store.expired()
    monkeypatch.setattr(time, "time", lambda: now + UNREFERENCED_TTL_S + 10)
    assert list(store.expired()) == [sent]
    monkeypatch.setattr(time, "time", lambda: now + DAY_S + 10)
    assert set(store.expired()) == {sent, used, result}
    store.renew(used)
    for name in (sent, used, result):
        store.purge(name)  # Purge must recheck: the archive may have just been renewed.
    assert [name for name, _, _ in store.all()] == [used]


def test_archive_that_can_never_fit_raises_too_large(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    with pytest.raises(TooLarge, match="allows 20 MiB"):
        store.receive("0" * 64, 21 * MIB, is_result=True)
    with pytest.raises(TooLarge, match="allows 5 MiB"):
        store.receive("0" * 64, 6 * MIB, is_result=True, uploader=Uploader(machine="lab2"))


def test_reported_owner_quota_matches_enforced_quota(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    with ExitStack() as stack:
        for number, (user, mib) in enumerate((("ana", 4), ("bob", 10))):
            stack.callback(
                store.receive(f"{number:064}", mib * MIB - FILE_OVERHEAD_BYTES, uploader=Uploader(user)).close
            )
        owners = [OwnerFiles("bob", 10 * MIB, 12 * MIB), OwnerFiles("ana", 4 * MIB, 7 * MIB)]
        assert store.usage() == FileStore(14 * MIB, 20 * MIB, owners)
        with pytest.raises(DiskFull, match=r"the share of bob is full.*taskd clean"):
            store.receive("2" * 64, 2 * MIB - FILE_OVERHEAD_BYTES + 1, uploader=Uploader("bob"))
        stack.callback(store.receive("2" * 64, 2 * MIB - FILE_OVERHEAD_BYTES, uploader=Uploader("bob")).close)


def test_one_user_cannot_use_entire_machine_quota(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    with ExitStack() as stack:
        stack.callback(store.receive("0" * 64, 3 * MIB, uploader=Uploader("bob", machine="lab2")).close)
        with pytest.raises(DiskFull, match="the share of bob"):
            store.receive("1" * 64, MIB, uploader=Uploader("bob", machine="lab2"))
        stack.callback(store.receive("2" * 64, MIB, uploader=Uploader("ana", machine="lab2"), is_result=True).close)


def test_default_store_size_limit_is_quarter_of_disk(tmp_path: Path) -> None:
    store = ArchiveStore(tmp_path / "files", Config())
    assert store.bytes_max == shutil.disk_usage(tmp_path).total // 4
    with pytest.raises(TooLarge, match=rf"is {store.bytes_max >> 20} MiB \(a quarter of its disk\)"):
        store.check_space(store.bytes_max, Uploader("ada"))


def add_snapshot(store: ArchiveStore, chain: str, number: int, size_mib: int) -> str:
    """Store a snapshot archive of a `resume` task. Number 0 is its result."""
    content = os.urandom(size_mib * MIB)
    sender = Uploader("ana", snapshot=SnapshotId(chain * 32, f"1.1.1.1.1.{chain * 32}", number).text)
    upload = store.receive(sha256_hex(content), len(content), uploader=sender, is_result=True)
    upload.write(content)
    upload.commit()
    upload.close()
    store.finish_upload(upload)
    return sha256_hex(content)


def test_snapshot_evicts_older_snapshots_of_same_task_first(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    of_other_task, older, newest = (
        add_snapshot(store, chain, number, 4) for chain, number in (("b", 1), ("a", 1), ("a", 2))
    )
    for name in (of_other_task, older):
        store.renew(name, SPARE_UTC)
    with pytest.raises(DiskFull):
        add_snapshot(store, "a", 3, 11)
    new = add_snapshot(store, "a", 3, 4)
    assert {name for name, _, _ in store.all()} == {of_other_task, newest, new}


def test_result_may_exceed_quota_by_size_of_same_tasks_snapshots_without_deleting_them(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    snapshot = add_snapshot(store, "a", 1, 8)
    with pytest.raises(DiskFull):
        add_snapshot(store, "b", 0, 8)
    result = add_snapshot(store, "a", 0, 8)
    assert {name for name, _, _ in store.all()} == {snapshot, result}


async def test_unreferenced_snapshots_are_evicted_before_old_results_and_fallback_snapshots(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    result = add(store, content(0, 16), is_result=True)
    store.renew(result, 100.0)
    store.retire(result, "results", 100.0)
    store.recount()
    unreferenced, spare, newest = (add_snapshot(store, "a", number, 1) for number in (1, 2, 3))
    store.renew(unreferenced, EXPIRED_UTC)
    store.renew(spare, SPARE_UTC)
    await StoreEvictor(store).refresh()
    store.receive(sha256_hex(b"new"), 4 * MIB).close()
    assert {name for name, _, _ in store.all()} == {spare, newest}
    assert store.path(result).exists()


def test_archive_renewed_while_being_marked_evictable_is_retained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(tmp_path)
    name = add(store, b"result", source="lab1")
    store.renew(name, 100.0)
    rename = Path.rename

    def renew_and_rename(source: Path, target: Path) -> Path:
        os.utime(source)  # as the file server does while the daemon retires the archive
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", renew_and_rename)
    store.retire(name, "results", 100.0)
    assert not store.is_evictable(name)
    assert not store.expired()
    assert store.uploader(name) == Uploader(machine="lab1")


def test_restart_removes_sender_metadata_only_for_deleted_archives(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    kept = add(store, b"kept", source="lab1")
    store.path(add(store, b"half deleted", source="lab1")).unlink()
    open_store(tmp_path)
    assert sorted(os.listdir(tmp_path / "files")) == [kept, f"{kept}{UPLOADER_SUFFIX}"]
