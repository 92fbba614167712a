"""Files that replace older ones."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from taskd.files.tar import Header
from taskd.files.writing import replace_file


def test_a_link_to_a_file_for_all_does_not_lift_the_umask(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(os.devnull)
    for name in ("link", "new"):
        replace_file(str(tmp_path / name), Header(name, stat.S_IFREG | 0o777, 0, 0), [])
    assert (tmp_path / "link").lstat().st_mode == (tmp_path / "new").lstat().st_mode


def test_a_file_arrives_on_a_disk_that_refuses_its_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str, ns: tuple[int, int]) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "utime", refuse)
    replace_file(str(tmp_path / "model"), Header("model", 0o644), [b"weights"])
    assert (tmp_path / "model").read_bytes() == b"weights"
