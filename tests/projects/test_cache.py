"""Eviction and sharing of directories in the worker's cache."""

from __future__ import annotations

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


def wanted(name: str, kind: Any, size_bytes: int) -> dict[CacheKey, dict[str, int]]:
    return {CacheKey(kind, name): dict.fromkeys(name.split(), size_bytes) if kind == "data" else {}}


def shim_of(owner: str, origin: str = "scheduler") -> ShimKey:
    return ShimKey(
        TaskIdentity.current(), owner, origin, ProcessEnvironment({}, Configure(data_bytes_max=DATA_BYTES_MAX))
    )


class Machine:
    """Wraps a WorkerCache and removes discarded directories immediately."""

    being_removed = frozenset[str]()

    def __init__(self, directory: Path) -> None:
        self.paths: dict[str, Path] = {}
        self.cache = WorkerCache(str(directory / "cache"), self)

    def discard(self, path: str, uid: int) -> None:
        shutil.rmtree(path)

    def start(self, name: str, kind: Any, size_bytes: int, owner: str = "ada", origin: str = "scheduler") -> Path:
        """Acquire a cache directory. For data, each word of `name` is a part of `size_bytes`."""
        (path,) = self.cache.acquire(name, wanted(name, kind, size_bytes), shim_of(owner, origin)).values()
        self.paths[name] = Path(path)
        Path(path, MARKER).write_text(str(size_bytes))
        return Path(path)

    def used(self, name: str, kind: str, size_bytes: int, ago_s: float) -> None:
        path = self.start(name, kind, size_bytes)
        self.cache.release(name)
        os.utime(path, (time.time() - ago_s,) * 2)

    def kept(self) -> list[str]:
        self.cache.trim(DATA_BYTES_MAX)
        return [name for name, path in self.paths.items() if path.exists()]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_owners_and_origins_never_share_a_directory(machine: Machine) -> None:
    senders = [("ada", "scheduler"), ("bob", "scheduler"), ("ada", "worker"), ("ada", "scheduler")]
    paths = [machine.start("same", "environment", 1, owner, origin) for owner, origin in senders]
    assert [paths.index(path) for path in paths] == [0, 1, 2, 0]
    assert paths[0].stat().st_mode & 0o777 == 0o700


def test_new_data_replaces_the_data_that_was_unused_for_longest(machine: Machine) -> None:
    machine.used("packages", "environment", 500, ago_s=9)
    machine.start("running", "data", 30)
    machine.used("newer", "data", 30, ago_s=1)
    machine.used("older", "data", 30, ago_s=2)
    machine.start("coming", "data", 30)
    assert machine.kept() == ["packages", "running", "newer", "coming"]


def test_parts_that_versions_share_count_once(machine: Machine) -> None:
    machine.used("a b c", "data", 20, ago_s=3)
    machine.used("a b d", "data", 20, ago_s=2)
    machine.used("a b e", "data", 20, ago_s=1)
    assert len(machine.kept()) == 3
    machine.start("a b f", "data", 20)
    assert machine.kept() == ["a b d", "a b e", "a b f"]
    machine.start("a b f", "data", 20, owner="bob")
    assert machine.kept() == ["a b f"]


def test_parts_are_only_taken_from_complete_versions_of_the_same_owner(machine: Machine) -> None:
    machine.used("a b", "data", 1, ago_s=2)
    machine.used("b c", "data", 1, ago_s=1)
    (machine.start("d", "data", 1) / MARKER).unlink()
    machine.start("e", "data", 1, owner="bob")
    machine.start("f", "data", 1, origin="worker")
    found = machine.cache.find_parts(wanted("a b d e f", "data", 1), shim_of("ada"))
    assert found == {"a": str(machine.paths["a b"]), "b": str(machine.paths["b c"])}


def test_directories_of_running_and_assigned_tasks_are_in_use_and_have_the_shared_parts(machine: Machine) -> None:
    machine.start("running", "environment", 5)
    machine.used("a b", "data", 20, ago_s=9)
    machine.used("a c", "data", 20, ago_s=1)
    items = machine.cache.list_items([TaskNeeds("ada", "scheduler", "", needed_keys({"set": ("a", "b")}, None))])
    assert [(item.usage.size_bytes, item.is_in_use) for item in items] == [(5, True), (40, True), (20, False)]
    machine.cache.evict(items)
    assert machine.kept() == ["running"]


def test_directories_expire(machine: Machine) -> None:
    machine.used("recent", "environment", 1, ago_s=cache.UNUSED_S_MAX - 1000)
    machine.used("old", "environment", 1, ago_s=cache.UNUSED_S_MAX + 1000)
    assert machine.kept() == ["recent"]


def test_a_task_cannot_evict_the_data_of_others_by_lying(machine: Machine) -> None:
    machine.used("honest", "data", 30, ago_s=1)
    (machine.start("liar", "data", 30, owner="eve") / MARKER).write_text("9" * 19)
    assert machine.kept() == ["honest", "liar"]


def test_the_number_of_directories_is_limited(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "UNUSED_MAX", 2)
    for ago_s in (3, 2, 1):
        machine.used(str(ago_s), "data", 1, ago_s)
    assert machine.kept() == ["2", "1"]


def test_a_forged_size_in_a_view_does_not_evict_data(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    machine.used("images", "data", 10, ago_s=60)
    machine.start("texts", "data", 10, owner="mallory")
    view = machine.cache.make_view("texts", "chain", shim_of("mallory"))
    Path(view, MARKER).write_text(str(1 << 60))
    assert machine.kept() == ["images", "texts"]
