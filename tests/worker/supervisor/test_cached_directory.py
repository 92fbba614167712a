"""Shims share cache directories, and must detect one that a crash left partly filled."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from taskd.util.system import linux
from taskd.worker.supervisor.shim.cached_directory import abandoned_markers, filling, locked, mark_untrusted, try_lock


def test_cache_directory_is_untrusted_only_after_interrupted_or_failed_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(linux, "sync_file_system", lambda _: None)  # Slow on a busy machine.
    downloads = tmp_path / "downloads"
    downloads.mkdir()
    with filling(str(downloads)):
        assert not abandoned_markers(str(downloads))
        after_power_cut = shutil.copytree(downloads, tmp_path / "copy")  # has the same files, but no locks
    assert abandoned_markers(str(after_power_cut))
    assert not abandoned_markers(str(downloads))
    mark_untrusted(str(downloads))
    assert abandoned_markers(str(downloads))


def test_locking_cache_directory_waits_for_current_lock_holder(tmp_path: Path) -> None:
    with ExitStack() as other_shim:
        other_shim.enter_context(locked(str(tmp_path), wait=pytest.fail))
        with locked(str(tmp_path), wait=other_shim.close):
            assert try_lock(str(tmp_path)) is None
