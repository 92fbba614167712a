"""A scripted nvidia-smi. Its lines follow NVIDIA's manual; they were not recorded from a real GPU."""

from __future__ import annotations

import os
from pathlib import Path

RTX = "24564, 1200, 35, NVIDIA GeForce RTX 4090"
T4 = "15360, 0, 0, Tesla T4"


class NvidiaSmi:
    """The program in `directory`, and the files that it prints."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.path = f"{directory}:{os.environ['PATH']}"  # the value of PATH that finds it
        program = directory / "nvidia-smi"
        program.write_text(
            f'#!/bin/sh\ncd "{directory}"\n. ./before\n'
            'case "$1" in --query-gpu=*) cat gpus;; --query-compute-apps=*) cat processes;; *) exit 2;; esac\n'
        )
        program.chmod(0o755)
        self.before("")
        self.gpus(RTX, RTX)
        self.processes()

    def before(self, script: str) -> None:
        """What the program does first."""
        self._write("before", script)

    def gpus(self, *gpus: str) -> None:
        """For each GPU: MiB in all, MiB used, percent of load, and model."""
        self._write("gpus", "".join(f"{index}, GPU-{index}f00d, {gpu}\n" for index, gpu in enumerate(gpus)))

    def processes(self, *processes: tuple[int, int | str, str]) -> None:
        """For each compute process: the index of its GPU, its id, and its program."""
        self._write("processes", "".join(f"GPU-{index}f00d, {pid}, {name}\n" for index, pid, name in processes))

    def _write(self, name: str, text: str) -> None:
        (self.directory / "new").write_text(text)
        (self.directory / "new").replace(self.directory / name)
