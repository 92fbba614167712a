"""Runs nvidia-smi, and distinguishes a broken driver from an inconclusive query.

Exit statuses are those of nvidia-smi(1), and error strings are those of NVML.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from typing import NamedTuple

from taskd.protocol.messages import GPUS_MAX
from taskd.util.formats.problem import Problem
from taskd.util.system import linux
from taskd.worker.supervisor.messages import FoundGpu, GpuListing, GpuProcess

PROGRAM = "nvidia-smi"
WSL_DIRECTORY = "/usr/lib/wsl/lib"  # WSL adds it to the PATH of shells, but not to that of services.
GPU_QUERY = "--query-gpu=index,uuid,memory.total,memory.used,utilization.gpu,name"
# A separate query, because drivers before 450 reject it.
MODE_QUERY = "--query-gpu=uuid,mig.mode.current,compute_mode"
PROCESS_QUERY = "--query-compute-apps=gpu_uuid,pid,used_memory,process_name"
CSV = "--format=csv,noheader,nounits"
QUOTED_CHARS_MAX = 200
UUID_CHARS_MAX = 96  # as in NVML
PROGRAM_CHARS_MAX = 40

_SUCCESS_STATUSES = (0, 14)  # 14 only warns of a corrupt infoROM.
_UNSUPPORTED_STATUSES = (2, 3, 13, 126, 127)  # The last two come from the loader, or from a wrapper script.
_NO_DRIVER_STATUSES = (9, 12)

_RESTART_ADVICE = "restart that machine. `sudo dmesg | grep NVRM` shows the cause"
_LOAD_DRIVER_ADVICE = (
    "load the driver with `sudo modprobe nvidia`, or reinstall it. "
    "If that machine is not meant to offer GPUs, set [worker] gpus = []"
)
# Strings that indicate a driver fault regardless of the exit status, and the remedy for each.
_REMEDIES = {
    "version mismatch": "the driver was upgraded while the old one was loaded: restart that machine",
    "GPU requires reset": "when the GPU is idle, run `sudo nvidia-smi --gpu-reset`, or restart that machine",
    "Insufficient External Power": "check the power cables of the GPU",
    "Driver Not Loaded": _LOAD_DRIVER_ADVICE,
    "GPU is lost": _RESTART_ADVICE,
    "GPU access blocked": _RESTART_ADVICE,
    "Unable to determine the device handle": _RESTART_ADVICE,
    "No devices were found": _RESTART_ADVICE,
    "Unknown Error": _RESTART_ADVICE,
    "ERR!": _RESTART_ADVICE,
}


class GpuListingError(Exception):
    """nvidia-smi did not report the state of the GPUs. The message is a phrase that follows the program's name."""


class _SmiOutput(NamedTuple):
    status: int  # if negative, the signal that killed the program
    text: str


class _GpuModes(NamedTuple):
    mig: str = ""
    compute: str = ""


class NvidiaSmi:
    """Runs the nvidia-smi found in the tasks' `environment`. Each call is killed after `time_max_s`."""

    def __init__(self, environment: dict[str, str], time_max_s: float, *, is_wsl: bool) -> None:
        self._path = shutil.which(PROGRAM, path=f"{environment.get('PATH', os.defpath)}:{WSL_DIRECTORY}")
        self._environment = environment
        self._time_max_s = time_max_s
        self._is_wsl = is_wsl

    def list_gpus(self, *, with_mig_instances: bool) -> GpuListing:
        """List the GPUs and their compute processes. Empty if nvidia-smi is not installed. Raises GpuListingError."""
        if self._path is None:
            return GpuListing()
        status, text = self._run(GPU_QUERY, CSV)
        if self._is_wsl:  # In WSL, some drivers print this error in every unsupported field.
            text = text.replace("[Unknown Error]", "[N/A]")
        if status < 0 or status in _UNSUPPORTED_STATUSES:
            raise GpuListingError(f"failed with status {status}: {_quote_output(text)}")
        if fault := _detect_fault(status, text):
            return GpuListing(fault=fault, is_driver_missing=status in _NO_DRIVER_STATUSES)
        rows = [row for row in _parse_csv(text, 6) if _parse_int(row[0]) is not None]  # Other lines are warnings.
        if not rows:
            raise GpuListingError(f"listed no GPUs and printed {_quote_output(text)}")
        if len(rows) > GPUS_MAX:
            raise GpuListingError(f"listed more than {GPUS_MAX} GPUs")
        modes = {
            uuid: _GpuModes(mig, compute) for uuid, mig, compute in _parse_csv(self._optional_query(MODE_QUERY), 3)
        }
        processes = _parse_csv(self._optional_query(PROCESS_QUERY), 4)
        return GpuListing(
            gpus=tuple(_parse_gpu(row, modes, processes) for row in rows),
            mig_instances=self._mig_instances() if with_mig_instances else None,
        )

    def _optional_query(self, query: str) -> str:
        """Run a query that some drivers do not support. Raises GpuListingError if it fails for any other reason.

        The output is not searched for driver error messages, because users control the names of their processes.
        """
        status, text = self._run(query, CSV)
        if status not in (*_SUCCESS_STATUSES, *_UNSUPPORTED_STATUSES):
            raise GpuListingError(f"{query} failed with status {status}")
        return text

    def _mig_instances(self) -> tuple[str, ...] | None:
        """Return the UUIDs of the Multi-Instance GPU partitions, or None (unknown) if no device is listed at all."""
        uuids: list[str] = re.findall(r"\(UUID: (\S+)\)", self._run("-L").text)
        if not uuids:
            return None
        return tuple(uuid for uuid in uuids if uuid.startswith("MIG-"))

    def _run(self, *arguments: str) -> _SmiOutput:
        """Run nvidia-smi and return its status and output. Raises GpuListingError if it cannot start or times out."""
        assert self._path is not None
        with open(linux.memfd_create("output"), "rb") as output:
            try:
                process = subprocess.Popen(
                    [self._path, *arguments],
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            except OSError as error:
                raise GpuListingError(f"cannot be started: {error.strerror}") from None
            try:
                status = process.wait(self._time_max_s)
            except subprocess.TimeoutExpired:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                raise GpuListingError(f"did not respond within {self._time_max_s:g} s") from None
            output.seek(0)
            return _SmiOutput(status, output.read().decode(errors="replace"))


def _detect_fault(status: int, text: str) -> Problem | None:
    """Return a problem if nvidia-smi's status or output shows that the driver or a GPU is broken."""
    lines = [line for line in text.splitlines() if not line.upper().startswith("WARNING")]
    for fault_text, remedy in _REMEDIES.items():
        for line in lines:
            if fault_text in line:
                return _driver_problem(f"reports {_quote_output(line)}", remedy)
    if status in _SUCCESS_STATUSES:
        return None
    remedy = _LOAD_DRIVER_ADVICE if status in _NO_DRIVER_STATUSES else _RESTART_ADVICE
    return _driver_problem(f"failed with status {status}: {_quote_output(text)}", remedy)


def _driver_problem(phrase: str, remedy: str) -> Problem:
    return Problem("gpu", f"no task gets a GPU, because {PROGRAM} {phrase}", remedy, "driver")


def _parse_gpu(row: list[str], modes_by_uuid: dict[str, _GpuModes], process_rows: list[list[str]]) -> FoundGpu:
    """Convert one row of GPU_QUERY, and add the rows of PROCESS_QUERY that belong to this GPU."""
    index, uuid, memory_mib, memory_used_mib, load_percent, model = row
    modes = modes_by_uuid.get(uuid, _GpuModes())
    processes = []
    for gpu_uuid, pid, used_mib, command in process_rows:
        if gpu_uuid == uuid and pid != "[Not Supported]":
            processes.append(GpuProcess(_parse_int(pid), _program_name(command), _parse_int(used_mib)))
    if _parse_int(memory_used_mib) is None:  # A Jetson reports no usage, and prints a row of [N/A] instead of a list.
        processes = [process for process in processes if process.pid is not None]
    return FoundGpu(
        index=index,
        uuid=_value_or_empty(uuid)[:UUID_CHARS_MAX],
        model=_value_or_empty(model),
        memory_mib=_parse_int(memory_mib),
        memory_used_mib=_parse_int(memory_used_mib),
        load_percent=_parse_int(load_percent),
        is_in_mig_mode=modes.mig == "Enabled",
        processes=tuple(processes),
        compute_mode=_value_or_empty(modes.compute),
    )


def _program_name(command: str) -> str:
    """Return a command's program name, without its directory and arguments, which are private. Empty if unknown."""
    name = os.path.basename(_value_or_empty(command).partition(" ")[0])
    return "".join(character for character in name[:PROGRAM_CHARS_MAX] if character.isprintable())


def _parse_csv(text: str, field_count: int) -> list[list[str]]:
    """Split the lines that have `field_count` fields. The last field is a name, which can contain commas."""
    rows = ([field.strip() for field in line.split(",", field_count - 1)] for line in text.split("\n"))
    return [row for row in rows if len(row) == field_count]


def _value_or_empty(field: str) -> str:
    """Return the field, or "" for a placeholder such as "[N/A]" or "[Not Supported]"."""
    return "" if field.startswith("[") else field


def _parse_int(field: str) -> int | None:
    is_number = field.isascii() and field.isdecimal() and len(field) < 10
    return int(field) if is_number else None


def _quote_output(text: str) -> str:
    return ascii(" ".join(text.split())[:QUOTED_CHARS_MAX])
