"""Replacing existing files safely."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.files.tar import Header
from taskd.files.writing import make_durable, replace_file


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


def test_a_disk_that_takes_a_few_bytes_at_a_time_gets_them_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:2]))
        replace_file(str(tmp_path / "model"), Header("model", 0o644), [b"new ", b"weights"])
    assert (tmp_path / "model").read_bytes() == b"new weights"


def test_a_full_disk_leaves_the_older_file_as_it_was(tmp_path: Path) -> None:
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


def test_only_the_unfinished_file_is_removed_before_a_signal_ends_the_process(tmp_path: Path) -> None:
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
def test_a_file_that_has_not_reached_its_disk_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def refuse(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    (tmp_path / "model").touch()
    monkeypatch.setattr(os, "fsync", refuse)
    with pytest.raises(OSError, match="/model"):
        make_durable([str(tmp_path / "moved by the user"), str(tmp_path / "model")])
