"""A scripted nvidia-smi. Its lines follow NVIDIA's manual and public bug reports; they were not recorded from a GPU."""

import os
from pathlib import Path

RTX = "24564, 1200, 35, NVIDIA GeForce RTX 4090"
T4 = "15360, 0, 0, Tesla T4"
A100_IN_MIG_MODE = "81920, [Insufficient Permissions], [N/A], NVIDIA A100 80GB PCIe"
NEEDS_RESET = "24564, 1, [GPU requires reset], NVIDIA GeForce RTX 4090"

# Scripts for `NvidiaSmi.before`.
MISMATCH = "echo 'Failed to initialize NVML: Driver/library version mismatch'; exit 18"
NO_DRIVER = """echo "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver."; exit 9"""
# Newer drivers still list the other GPUs, and exit with 0.
ONE_OFF_THE_BUS = "echo 'Unable to determine the device handle for GPU2: 0000:17:00.0: Unknown Error'"
ALL_OFF_THE_BUS = "echo 'No devices were found'; exit 6"

_PROGRAM = """#!/bin/sh
cd "$(dirname "$(readlink -f "$0")")"
status=0
. ./before
case "$1" in
*mig.mode*) cat modes;;
--query-gpu=*) cat gpus;;
--query-compute-apps=*) cat processes;;
-L) cat instances;;
*) exit 2;;
esac
exit $status
"""


class NvidiaSmi:
    """A fake nvidia-smi in `directory` that prints files written by the test."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.path = f"{directory}:{os.environ['PATH']}"  # a PATH value that finds the fake first
        self.write("nvidia-smi", _PROGRAM)
        (directory / "nvidia-smi").chmod(0o755)
        self.reset()

    def reset(self) -> None:
        """Report two healthy, idle GPUs."""
        self.gpus(RTX, RTX)
        self.processes()
        self.mig_instances()
        self.before("")

    def before(self, script: str) -> None:
        """Set a shell snippet that the fake runs first."""
        self.write("before", script)

    def gpus(self, *gpus: str, compute_mode: str = "Default") -> None:
        """Set the GPUs, each as "total MiB, used MiB, utilization in percent, model"."""
        modes = ["Enabled" if gpu == A100_IN_MIG_MODE else "[N/A]" for gpu in gpus]
        self.write("modes", "".join(f"GPU-{index}f00d, {mode}, {compute_mode}\n" for index, mode in enumerate(modes)))
        self.write("gpus", "".join(f"{index}, GPU-{index}f00d, {gpu}\n" for index, gpu in enumerate(gpus)))

    def processes(self, *processes: tuple[int, int | str, int | str, str]) -> None:
        """Set the compute processes, each as (GPU index, PID, MiB used, program name)."""
        lines = [f"GPU-{index}f00d, {pid}, {mib}, {name}\n" for index, pid, mib, name in processes]
        self.write("processes", "".join(lines))

    def mig_instances(self, *uuids: str) -> None:
        lines = [f"  MIG 1g.10gb     Device  {index}: (UUID: {uuid})\n" for index, uuid in enumerate(uuids)]
        self.write("instances", "GPU 0: NVIDIA A100 80GB PCIe (UUID: GPU-0f00d)\n" + "".join(lines))

    def write(self, name: str, text: str) -> None:
        (self.directory / "new").write_text(text)
        (self.directory / "new").replace(self.directory / name)
