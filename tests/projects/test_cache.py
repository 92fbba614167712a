"""Eviction and sharing of directories in the worker's cache."""

import os
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from taskd.worker.supervisor import cache
from taskd.worker.supervisor.cache import WorkerCache
from taskd.worker.supervisor.messages import CacheKey, Configure, TaskNeeds
from taskd.worker.supervisor.shim.cached_directory import MARKER
from taskd.worker.supervisor.shim.task_setup import needed_keys
from taskd.worker.supervisor.shim_messages import ProcessEnvironment
from taskd.worker.supervisor.shim_pool import ShimKey
from taskd.worker.supervisor.users import TaskIdentity

DATA_BYTES_MAX = 100


def cache_request(name: str, kind: Any, size_bytes: int) -> dict[CacheKey, dict[str, int]]:
    return {CacheKey(kind, name): dict.fromkeys(name.split(), size_bytes) if kind == "data" else {}}


def shim_of(owner: str, origin: str = "scheduler") -> ShimKey:
    return ShimKey(
        TaskIdentity.current(), owner, origin, ProcessEnvironment({}, Configure(data_bytes_max=DATA_BYTES_MAX))
    )


class CacheHarness:
    """Wraps a WorkerCache and removes discarded directories immediately."""

    being_removed = frozenset[str]()

    def __init__(self, directory: Path) -> None:
        self.paths: dict[str, Path] = {}
        self.cache = WorkerCache(str(directory / "cache"), self)

    def discard(self, path: str, uid: int) -> None:
        shutil.rmtree(path)

    def start(self, name: str, kind: Any, size_bytes: int, owner: str = "ada", origin: str = "scheduler") -> Path:
        """Acquire a cache directory. For data, each word of `name` is a part of `size_bytes`."""
        (path,) = self.cache.acquire(name, cache_request(name, kind, size_bytes), shim_of(owner, origin)).values()
        self.paths[name] = Path(path)
        Path(path, MARKER).write_text(str(size_bytes))
        return Path(path)

    def add_unused(self, name: str, kind: str, size_bytes: int, ago_s: float) -> None:
        path = self.start(name, kind, size_bytes)
        self.cache.release(name)
        os.utime(path, (time.time() - ago_s,) * 2)

    def trim_and_list(self) -> list[str]:
        self.cache.trim(DATA_BYTES_MAX)
        return [name for name, path in self.paths.items() if path.exists()]


@pytest.fixture
def harness(tmp_path: Path) -> CacheHarness:
    return CacheHarness(tmp_path)


def test_cache_directories_are_separate_per_user_and_submitting_node_role(harness: CacheHarness) -> None:
    submitters = [("ada", "scheduler"), ("bob", "scheduler"), ("ada", "worker"), ("ada", "scheduler")]
    paths = [harness.start("same", "environment", 1, owner, origin) for owner, origin in submitters]
    assert [paths.index(path) for path in paths] == [0, 1, 2, 0]
    assert paths[0].stat().st_mode & 0o777 == 0o700


def test_new_data_evicts_least_recently_used_data(harness: CacheHarness) -> None:
    harness.add_unused("packages", "environment", 500, ago_s=9)
    harness.start("running", "data", 30)
    harness.add_unused("newer", "data", 30, ago_s=1)
    harness.add_unused("older", "data", 30, ago_s=2)
    harness.start("coming", "data", 30)
    assert harness.trim_and_list() == ["packages", "running", "newer", "coming"]


def test_archives_shared_between_dataset_versions_count_once_toward_cache_limit(harness: CacheHarness) -> None:
    harness.add_unused("a b c", "data", 20, ago_s=3)
    harness.add_unused("a b d", "data", 20, ago_s=2)
    harness.add_unused("a b e", "data", 20, ago_s=1)
    assert len(harness.trim_and_list()) == 3
    harness.start("a b f", "data", 20)
    assert harness.trim_and_list() == ["a b d", "a b e", "a b f"]
    harness.start("a b f", "data", 20, owner="bob")
    assert harness.trim_and_list() == ["a b f"]


def test_archives_are_reused_only_from_fully_downloaded_datasets_of_same_user(harness: CacheHarness) -> None:
    harness.add_unused("a b", "data", 1, ago_s=2)
    harness.add_unused("b c", "data", 1, ago_s=1)
    (harness.start("d", "data", 1) / MARKER).unlink()
    harness.start("e", "data", 1, owner="bob")
    harness.start("f", "data", 1, origin="worker")
    found = harness.cache.find_parts(cache_request("a b d e f", "data", 1), shim_of("ada"))
    assert found == {"a": str(harness.paths["a b"]), "b": str(harness.paths["b c"])}


def test_cache_entries_needed_by_tasks_are_marked_in_use_and_charged_for_shared_archives(harness: CacheHarness) -> None:
    harness.start("running", "environment", 5)
    harness.add_unused("a b", "data", 20, ago_s=9)
    harness.add_unused("a c", "data", 20, ago_s=1)
    items = harness.cache.list_items([TaskNeeds("ada", "scheduler", "", needed_keys({"set": ("a", "b")}, None))])
    assert [(item.usage.size_bytes, item.is_in_use) for item in items] == [(5, True), (40, True), (20, False)]
    harness.cache.evict(items)
    assert harness.trim_and_list() == ["running"]


def test_unused_directories_expire(harness: CacheHarness) -> None:
    harness.add_unused("recent", "environment", 1, ago_s=cache.UNUSED_S_MAX - 1000)
    harness.add_unused("old", "environment", 1, ago_s=cache.UNUSED_S_MAX + 1000)
    assert harness.trim_and_list() == ["recent"]


def test_tampered_size_file_in_cache_does_not_evict_other_users_data(harness: CacheHarness) -> None:
    harness.add_unused("honest", "data", 30, ago_s=1)
    (harness.start("liar", "data", 30, owner="eve") / MARKER).write_text("9" * 19)
    assert harness.trim_and_list() == ["honest", "liar"]


def test_unused_directory_count_is_limited(harness: CacheHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "UNUSED_MAX", 2)
    for ago_s in (3, 2, 1):
        harness.add_unused(str(ago_s), "data", 1, ago_s)
    assert harness.trim_and_list() == ["2", "1"]


def test_task_cannot_force_cache_eviction_by_forging_huge_disk_usage_record(tmp_path: Path) -> None:
    harness = CacheHarness(tmp_path)
    harness.add_unused("images", "data", 10, ago_s=60)
    harness.start("texts", "data", 10, owner="mallory")
    view = harness.cache.create_stable_data_path("texts", "chain", shim_of("mallory"))
    Path(view, MARKER).write_text(str(1 << 60))
    assert harness.trim_and_list() == ["images", "texts"]
