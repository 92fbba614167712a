"""When, and in what order, a scheduler's store evicts old archives."""

from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.config.settings import Config, NodeSection, SchedulerSection
from taskd.errors import DiskFull
from taskd.fileserver.blob_store import ArchiveStore, EvictableArchive
from taskd.fileserver.eviction import WORKER_STEP_BYTES, WORKER_TRIES, EvictionQueue, StoreEvictor
from taskd.fileserver.local_worker import LocalWorker, ReclaimSpaceRequest, ReclaimSpaceResponse
from tests.support.file_nodes import sha256_hex

OWNERS = st.sampled_from(["ana", "bob", "cleo"])
SIZES = st.integers(1, 100)
ARCHIVES = st.builds(
    EvictableArchive, st.uuids().map(str), st.sampled_from(["states", "results"]), OWNERS, SIZES, SIZES
)


@given(st.lists(ARCHIVES), st.dictionaries(OWNERS, SIZES))
def test_eviction_picks_user_with_highest_usage_then_snapshots_before_results_then_oldest(
    left: list[EvictableArchive], safe: dict[str, int]
) -> None:
    queue = EvictionQueue(left)
    while left:
        usage = Counter(safe)
        for archive in left:
            usage[archive.owner] += archive.size_bytes
        evicted = queue.pop(safe)
        left.remove(evicted)
        assert all(usage[other.owner] <= usage[evicted.owner] for other in left)
        same_owner = [other for other in left if other.owner == evicted.owner]
        assert evicted.kind == "states" or all(other.kind == "results" for other in same_owner)
        assert all(other.finished_utc >= evicted.finished_utc for other in same_owner if other.kind == evicted.kind)
    assert not queue


async def test_upload_evicts_old_archives_as_bytes_arrive_not_for_its_declared_size(tmp_path: Path) -> None:
    store = ArchiveStore(tmp_path, Config(NodeSection(files_max=1_000_000)))
    old = sha256_hex(bytes(600_000))
    store.path(old).write_bytes(bytes(600_000))
    store.renew(old, 100.0)
    store.retire(old, "results", 100.0)
    evictor = StoreEvictor(store)
    await evictor.refresh()
    upload = store.receive(sha256_hex(b"new"), 800_000)
    for is_kept in (True, False):
        await evictor.reclaim_space(300_000)
        upload.write(bytes(300_000))
        assert store.path(old).exists() == is_kept
    upload.close()


async def test_upload_asks_local_worker_to_free_disk_space_and_fails_if_none_is_freed(tmp_path: Path) -> None:
    reserve_bytes = 1 << 49
    requested_bytes = []

    def reply_without_evicting(request: ReclaimSpaceRequest) -> None:
        requested_bytes.append(request.free_bytes)
        worker.on_response(ReclaimSpaceResponse(request, evictable_bytes=1 << 50))

    worker = LocalWorker(reply_without_evicting)
    store = ArchiveStore(tmp_path, Config(scheduler=SchedulerSection(free_disk_min_bytes=reserve_bytes)))
    evictor = StoreEvictor(store, worker)
    await evictor.update_worker_evictable_bytes(store.bytes_max + 1)
    assert not requested_bytes, "no eviction can make this upload fit"
    await evictor.update_worker_evictable_bytes(store.bytes_max)
    with pytest.raises(DiskFull):
        await evictor.reclaim_from_worker(1000, missing_bytes=1 << 40)
    assert requested_bytes == [0] + [reserve_bytes + WORKER_STEP_BYTES] * WORKER_TRIES


def test_evictable_worker_space_is_reserved_for_only_one_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = ArchiveStore(tmp_path, Config())
    monkeypatch.setattr(store, "usable_disk_bytes", lambda: 0)
    store.worker_evictable_bytes = 1_000_000
    first = store.receive(sha256_hex(b"first"), 800_000)
    with pytest.raises(DiskFull):
        store.receive(sha256_hex(b"second"), 800_000)
    first.close()
