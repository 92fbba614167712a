"""The file tests agree with those of `Path`, but raise errors instead of hiding them."""

import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from taskd.util.system.file_status import path_exists, path_is_dir, path_is_file, path_is_socket, path_is_symlink

type FileTest = Callable[[Path], bool]

ORACLES: dict[FileTest, FileTest] = {
    path_exists: Path.exists,
    path_is_dir: Path.is_dir,
    path_is_file: Path.is_file,
    path_is_socket: Path.is_socket,
    path_is_symlink: Path.is_symlink,
}


@pytest.mark.parametrize("file_test", ORACLES)
def test_results_match_pathlib(tmp_path: Path, file_test: FileTest) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    os.mknod(tmp_path / "socket", stat.S_IFSOCK)
    for target in ("file", "directory", "socket", "missing"):
        (tmp_path / f"{target}-link").symlink_to(target)
    (tmp_path / "loop").symlink_to("loop")
    paths = [*tmp_path.iterdir(), tmp_path / "missing", tmp_path / "file/child"]
    assert list(filter(file_test, paths)) == list(filter(ORACLES[file_test], paths))


@pytest.mark.parametrize("file_test", ORACLES)
@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO, errno.ESTALE])
def test_other_errors_are_raised(tmp_path: Path, file_test: FileTest, code: int) -> None:
    error = OSError(code, os.strerror(code))
    with mock.patch("os.stat", side_effect=error), pytest.raises(OSError, match=error.strerror):
        file_test(tmp_path)
