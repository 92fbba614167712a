"""Rootless workers run tasks at the same path, unless their machines share a home directory."""

import shutil
from pathlib import Path

import pytest

from taskd.util.system import mounts, paths
from taskd.worker.runner.task_root import choose_task_root


def root_on(host: str, home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(paths, "host_name", lambda: host)
    directory = home / "taskd" / host / "worker"
    directory.mkdir(parents=True, exist_ok=True)
    return choose_task_root(directory)


def test_only_first_host_sharing_a_home_directory_gets_default_task_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        assert root_on("lab1", tmp_path, monkeypatch) == tmp_path / "taskd-tasks"
        assert root_on("lab2", tmp_path, monkeypatch) == tmp_path / "taskd/lab2/worker"
    shutil.rmtree(tmp_path / "taskd")
    assert root_on("lab3", tmp_path, monkeypatch) == tmp_path / "taskd-tasks"


def test_home_on_network_file_system_uses_per_host_task_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mounts, "is_on_network", lambda device: True)
    assert root_on("lab1", tmp_path, monkeypatch) == tmp_path / "taskd/lab1/worker"


def test_upgrade_moves_retained_scratch_directories_to_new_task_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("tasks/kept/model", "tasks.holders/kept", "cache/data/file"):
        path = tmp_path / "taskd/lab1/worker" / name
        path.parent.mkdir(parents=True)
        path.touch()
    root = root_on("lab1", tmp_path, monkeypatch)
    files = {str(path.relative_to(root)) for path in tmp_path.rglob("*") if path.is_file()}
    assert files == {"tasks/kept/model", "tasks.holders/kept"}
