"""Checks the GPUs as the task user, in a helper process because any driver call can hang."""

import contextlib
import os
import resource
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from taskd.util.system import linux
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.gpus import device_files
from taskd.worker.supervisor.gpus.external_use import ExternalUseFilter
from taskd.worker.supervisor.gpus.hardware import GpuHardware, find_hardware, nvidia_cards_on_bus
from taskd.worker.supervisor.gpus.nvidia_smi import PROGRAM, GpuListingError, NvidiaSmi
from taskd.worker.supervisor.users import TaskIdentity

ROOT = Path("/")
OUTPUT_BYTES_MAX = 1 << 20
CALLS_PER_CHECK = 3  # A check is overdue after this many nvidia-smi timeouts.

_decode_report = msgspec.msgpack.Decoder(msg.GpusChecked).decode


class GpuChecker:
    """Handles QueryGpus, and tracks which Unix groups are needed to access the GPUs."""

    def __init__(
        self, children: ChildProcesses, user: TaskIdentity, processes_max: int, send: Callable[[msg.GpusChecked], None]
    ) -> None:
        """The helper runs as `user`, whose processes are limited to `processes_max`."""
        self._children = children
        self._user = user
        self._processes_max = processes_max
        self._send = send
        self._required_groups: set[int] = set()  # required by the device files
        self._groups: set[int] = set()  # the subset that tasks may be given
        self._configured_gpus: tuple[str, ...] | None = None
        self._hardware = GpuHardware("")
        self._external_use_filter = ExternalUseFilter(lambda: children.unkillable)
        self._started_at: float | None = None  # monotonic; None while no helper runs

    def configure(self, configured_gpus: tuple[str, ...] | None) -> None:
        """Set the GPUs that the worker's settings specify. None means all detected GPUs.

        The hardware is scanned immediately, because tasks that start before the first check also need the GPU groups.
        """
        self._configured_gpus = configured_gpus
        self._scan()

    def with_gpu_groups(self, user: TaskIdentity) -> TaskIdentity:
        """Return `user` with the supplementary groups that the GPU device files require."""
        if not self._groups:
            return user
        return replace(user, groups=tuple(sorted(self._groups.union(user.groups))))

    def query(self, environment: dict[str, str], time_max_s: float) -> None:
        """Start a GPU check in a helper process, or report to the worker that the previous one is still running.

        `time_max_s` limits each driver call. A helper waits for its nvidia-smi even after killing it, so at most one
        process can be stuck in the driver.
        """
        self._scan()
        check_s_max = CALLS_PER_CHECK * time_max_s
        if self._started_at is None:
            try:
                self._start_helper(environment, time_max_s)
            except OSError as error:
                self._send_unchecked(f"cannot start the GPU check: {error.strerror}")
        elif time.monotonic() - self._started_at > check_s_max:
            self._send_unchecked(f"the GPU driver did not respond within {check_s_max:g} s")
        else:
            self._send_unchecked("")

    def _scan(self) -> None:
        """Detect the GPUs, unless the settings disable them, and the groups that their device files require."""
        if self._configured_gpus == ():
            self._hardware = GpuHardware("")
        else:
            self._hardware = find_hardware(ROOT, are_gpus_configured=self._configured_gpus is not None)
        required = device_files.required_group_ids(self._hardware)
        if required != self._required_groups:  # Looking up a group can be slow.
            self._required_groups = required
            self._groups = set(filter(device_files.is_gpu_group, required))

    def _send_unchecked(self, error: str) -> None:
        """Report to the worker that the GPUs were not checked. An empty `error` means that a check is still running."""
        self._send(replace(_base_report(self._hardware), is_checked=False, error=error))

    def _start_helper(self, environment: dict[str, str], time_max_s: float) -> None:
        """Fork a process that checks the GPUs as the task user. Its report is sent when it exits. Raises OSError."""
        report_fd = linux.memfd_create("gpus")

        def run_check() -> None:
            resource.setrlimit(resource.RLIMIT_FSIZE, (OUTPUT_BYTES_MAX, OUTPUT_BYTES_MAX))
            if self._hardware.platform == "nvidia":
                device_files.prepare_nvidia_files(self._hardware)
            self.with_gpu_groups(self._user).become(self._processes_max)
            linux.prctl(linux.PR_SET_DUMPABLE, 0)  # This process has a copy of the supervisor's memory.
            smi = NvidiaSmi(environment, time_max_s, is_wsl=self._hardware.platform == "wsl")
            os.write(
                report_fd, msg.encode(check_gpus(ROOT, self._hardware, smi, self._configured_gpus, self._user.name))
            )

        def on_exit(status: int) -> None:
            self._started_at = None
            encoded = os.pread(report_fd, OUTPUT_BYTES_MAX, 0)
            os.close(report_fd)
            try:
                report = _decode_report(encoded)
            except msgspec.DecodeError:
                self._send_unchecked(f"the GPU check exited with status {status} and no report")
            else:
                self._send(self._external_use_filter.filter_report(report))

        try:
            self._children.fork(run_check, on_exit, (report_fd,))
        except OSError:
            os.close(report_fd)
            raise
        self._started_at = time.monotonic()


def check_gpus(
    root: Path, hardware: GpuHardware, smi: NvidiaSmi, configured_gpus: tuple[str, ...] | None, user: str
) -> msg.GpusChecked:
    """Check that tasks can use the GPUs, by opening the device files and querying the driver.

    Runs in a helper process as the task user, `user`. `configured_gpus` is `Configure.gpus`.
    """
    report = replace(_base_report(hardware), listing=msg.GpuListing())
    # Keep the files open while nvidia-smi runs, or the driver may reinitialize each GPU for every call.
    with contextlib.ExitStack() as stack:
        errors = device_files.open_files(hardware.control_files, stack)
        card_errors = device_files.open_files(hardware.card_files, stack)
        if hardware.platform != "amd":
            report = _with_listing(report, root, smi, configured_gpus or ())
    if len(hardware.card_files) - len(card_errors) < _required_card_count(hardware, report, configured_gpus):
        errors += card_errors
    if errors:
        return replace(report, file_fault=device_files.file_problem(errors[0], hardware, user))
    return report


def _base_report(hardware: GpuHardware) -> msg.GpusChecked:
    return msg.GpusChecked(hardware.platform, hardware.numbers, card_ids=hardware.card_ids)


def _with_listing(
    report: msg.GpusChecked, root: Path, smi: NvidiaSmi, configured_gpus: tuple[str, ...]
) -> msg.GpusChecked:
    """Add the nvidia-smi listing to a report, or the reason there is none.

    If the driver is broken and no GPU is known, count the cards on the PCI bus instead.
    """
    try:
        listing = smi.list_gpus(with_mig_instances=any(name.startswith("MIG-") for name in configured_gpus))
    except GpuListingError as error:
        return replace(report, listing=None, error=f"{PROGRAM} {error}")
    numbers = tuple(dict.fromkeys([*report.numbers, *(gpu.index for gpu in listing.gpus)]))
    if listing.fault is not None and not numbers:
        numbers = nvidia_cards_on_bus(root)
    return replace(report, numbers=numbers, listing=listing)


def _required_card_count(
    hardware: GpuHardware, report: msg.GpusChecked, configured_gpus: tuple[str, ...] | None
) -> int:
    """Return how many per-GPU device files the task user must be able to open for the check to pass.

    This can be fewer than exist, because a container may be allowed to use only some of the machine's GPUs.
    """
    if report.listing is not None and report.listing.gpus:
        return len(report.listing.gpus)
    if configured_gpus is not None:
        return min(len(configured_gpus), len(hardware.numbers))
    return len(hardware.card_files) if hardware.platform == "amd" else len(hardware.numbers)
