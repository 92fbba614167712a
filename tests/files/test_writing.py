"""Replacing existing files safely."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.files.tar import Header
from taskd.files.writing import make_durable, replace_file


def test_replacing_symlink_to_world_writable_file_respects_umask(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(os.devnull)
    for name in ("link", "new"):
        replace_file(str(tmp_path / name), Header(name, stat.S_IFREG | 0o777, 0, 0), [])
    assert (tmp_path / "link").lstat().st_mode == (tmp_path / "new").lstat().st_mode


def test_file_is_written_even_if_utime_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: str, ns: tuple[int, int]) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "utime", fail)
    replace_file(str(tmp_path / "model"), Header("model", 0o644), [b"weights"])
    assert (tmp_path / "model").read_bytes() == b"weights"


def test_short_writes_are_retried_until_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:2]))
        replace_file(str(tmp_path / "model"), Header("model", 0o644), [b"new ", b"weights"])
    assert (tmp_path / "model").read_bytes() == b"new weights"


def test_full_disk_leaves_existing_file_intact(tmp_path: Path) -> None:
    def content() -> Iterator[bytes]:
        yield b"new"
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    model = tmp_path / "model"
    model.write_bytes(b"old")
    with pytest.raises(OSError, match="No space") as raised:
        replace_file(str(model), Header("model", 0o644), content())
    assert raised.value.filename == str(model)
    assert list(tmp_path.iterdir()) == [model]
    assert model.read_bytes() == b"old"


def test_exit_during_write_removes_only_partial_file(tmp_path: Path) -> None:
    def content() -> Iterator[bytes]:
        yield b"new"
        raise SystemExit

    model = tmp_path / "model"
    replace_file(str(model), Header("model", 0o644), [b"old"])
    with pytest.raises(SystemExit):
        replace_file(str(model), Header("model", 0o644), content())
    assert list(tmp_path.iterdir()) == [model]
    assert model.read_bytes() == b"old"


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EDQUOT])
def test_fsync_failure_raises_error_with_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    (tmp_path / "model").touch()
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="/model"):
        make_durable([str(tmp_path / "moved by the user"), str(tmp_path / "model")])
