"""Simulates power loss, which discards the page cache, on a loop-mounted ext4. Needs root."""

import fcntl
import os
import struct
import subprocess
from pathlib import Path
from typing import Self

import pytest

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = 2


class LoopDisk:
    """An ext4 image, mounted at `directory` for the duration of a `with` block."""

    def __init__(self, image: Path, directory: Path, size: str = "2G") -> None:
        self._image = image
        self._directory = directory
        self._size = size

    def __enter__(self) -> Self:
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            _run("mkfs.ext4", "-q", "-m", "0", self._image, self._size)
            _run("mount", "-o", "loop", self._image, self._directory)
        except (subprocess.CalledProcessError, FileNotFoundError) as error:
            pytest.skip(f"cannot mount ext4: {error}")
        return self

    def __exit__(self, *_: object) -> None:
        _run("umount", "--lazy", self._directory)

    def cut_power(self) -> None:
        """Cut power at the worst time: new directory entries are on disk, but the file contents are not."""
        descriptor = os.open(self._directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)  # This commits the journal, as ext4 does every 5 s.
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
        finally:
            os.close(descriptor)
        _run("umount", "--lazy", self._directory)
        # Mount a copy, because another process's mount namespace may keep the dead file system alive.
        copy = self._image.with_suffix(".new")
        _run("cp", "--sparse=always", self._image, copy)
        copy.rename(self._image)
        _run("mount", "-o", "loop", self._image, self._directory)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, capture_output=True)
