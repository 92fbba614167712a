"""A checkpoint comes from another worker, which may be hostile."""

from __future__ import annotations

import os
import tarfile
from pathlib import Path

from taskd.files.staging import FileTransfer, Staging


def test_a_checkpoint_brings_only_files_that_the_task_could_return(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "checkpoint.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("train.py"))
        archive.addfile(tarfile.TarInfo("ckpt/last"))
        link = tarfile.TarInfo("ckpt/link")
        link.type = tarfile.SYMTYPE
        link.linkname = "../train.py"
        archive.addfile(link)
    work = tmp_path / "work"
    work.mkdir()
    (work / "train.py").write_text("mine")

    staging = Staging(FileTransfer("", "", fetch=("ckpt/",), resume=True), str(work), {}, on_bytes=bool)
    with open(tmp_path / "checkpoint.tar", "rb") as file:
        staging.restore(file.fileno())

    assert (work / "train.py").read_text() == "mine"
    assert os.listdir(work / "ckpt") == ["last"]


def test_the_newest_file_is_also_the_one_that_has_changed_last(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "checkpoint.tar", "w") as archive:
        for step in (10, 8, 9):
            member = tarfile.TarInfo(f"step-{step}")
            member.mtime = step
            archive.addfile(member)
    with open(tmp_path / "checkpoint.tar", "rb") as file:
        Staging(FileTransfer("", "", fetch=("step-*",), resume=True), str(tmp_path), {}, bool).restore(file.fileno())
    assert max(tmp_path.glob("step-*"), key=os.path.getctime).name == "step-10"
