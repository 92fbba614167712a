"""`path_exists` reports only what it knows."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from taskd.util.system.file_status import path_exists


def test_missing_paths_and_broken_symlinks_do_not_exist(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "dangling").symlink_to("missing")
    (tmp_path / "loop").symlink_to("loop")
    names = ("file", "missing", "file/child", "dangling", "loop")
    assert [name for name in names if path_exists(tmp_path / name)] == ["file"]


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO, errno.ESTALE])
def test_other_errors_are_raised(tmp_path: Path, code: int) -> None:
    error = OSError(code, os.strerror(code))
    with mock.patch("os.stat", side_effect=error), pytest.raises(OSError, match=error.strerror):
        path_exists(tmp_path)
