"""A real file system that is small enough to fill."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def small_ext4(disk: Path, size_bytes: int) -> Iterator[Path]:
    """Mount a small ext4 whose blocks are smaller than memory pages, so a mapped page can be partly unallocated."""
    if os.geteuid() != 0 or shutil.which("mkfs.ext4") is None:
        pytest.skip("mounting a file system needs root and mkfs.ext4")
    image = disk.with_name("image")
    with image.open("wb") as file:
        file.truncate(size_bytes)
    disk.mkdir()
    _run_or_skip("mkfs.ext4", "-q", "-b", "1024", "-m", "0", image)
    _run_or_skip("mount", "-o", "loop", image, disk)
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def fill_disk(disk: Path) -> None:
    """Use up every free byte."""
    with (disk / "big").open("ab", buffering=0) as file:
        for size in (1 << 20, 1 << 10):
            try:
                while True:
                    file.write(bytes(size))
            except OSError:
                pass


def _run_or_skip(*command: str | Path) -> None:
    completed = subprocess.run(command, capture_output=True, text=True, check=False)
    if completed.returncode:
        pytest.skip(f"cannot mount a file system: {completed.stderr.strip()}")
