"""Detects the GPUs that the kernel lists, and their device files. Never waits for a GPU, so it cannot hang."""

import contextlib
import re
from pathlib import Path

from msgspec import Struct

from taskd.util.system.file_status import path_exists
from taskd.util.system.small_files import read_or_empty
from taskd.worker.supervisor.messages import GpuPlatform

AMD_BYTES_MIN = 3 << 30  # A GPU with less dedicated memory is assumed to be the integrated GPU of an AMD CPU.
_AMD_MEMORY = re.compile(r"^heap_type [12]\nsize_in_bytes (\d+)$", re.MULTILINE)
_AMD_RENDER_MINOR = re.compile(r"^drm_render_minor (\d+)$", re.MULTILINE)
_RENDER_FILES = "dev/dri/renderD*"
_PCI_VENDOR_NVIDIA = "0x10de"
_PCI_CLASS_DISPLAY = "0x03"


class GpuHardware(Struct, frozen=True):
    """The GPUs of one machine. If it has GPUs from several vendors, NVIDIA's take precedence."""

    platform: GpuPlatform
    numbers: tuple[str, ...] = ()  # as numbered by CUDA or ROCm. In WSL, only nvidia-smi can list them.
    control_files: tuple[Path, ...] = ()  # opened by every GPU program
    card_files: tuple[Path, ...] = ()  # one per GPU
    optional_files: tuple[Path, ...] = ()  # opened by some programs
    card_ids: dict[str, str] = {}  # see GpusChecked

    @property
    def files(self) -> tuple[Path, ...]:
        return (*self.control_files, *self.card_files, *self.optional_files)


def find_hardware(root: Path, *, are_gpus_configured: bool) -> GpuHardware:
    """Detect GPUs from /proc, /sys and /dev under `root`.

    `are_gpus_configured` means that the settings declare GPUs on this machine.
    """
    # Check for a Jetson first, because it also loads the standard driver, for its display only.
    for detect in (_detect_jetson, _detect_nvidia, _detect_amd, _detect_wsl):
        if hardware := detect(root):
            return hardware
    if are_gpus_configured:  # They may be Intel or integrated GPUs.
        return GpuHardware("", optional_files=_glob(root, "dev/kfd", _RENDER_FILES))
    return GpuHardware("")


def nvidia_cards_on_bus(root: Path) -> tuple[str, ...]:
    """Return the indexes that the NVIDIA cards on the PCI bus would have if their driver were loaded."""
    devices = _glob(root, "sys/bus/pci/devices/*")
    nvidia_devices = [device for device in devices if read_or_empty(device / "vendor") == _PCI_VENDOR_NVIDIA]
    cards = [device for device in nvidia_devices if read_or_empty(device / "class").startswith(_PCI_CLASS_DISPLAY)]
    return _gpu_numbers(len(cards))


def _detect_jetson(root: Path) -> GpuHardware | None:
    """Return the integrated GPU and device files of an NVIDIA Jetson board, or None on other machines."""
    controls = _glob(root, "dev/nvgpu/igpu0/ctrl", "dev/nvhost-ctrl-gpu")  # JetPack 6 has only the first.
    if not controls:
        return None
    controls += _glob(root, "dev/nvmap")
    return GpuHardware("jetson", _gpu_numbers(1), controls, optional_files=_glob(root, _RENDER_FILES))


def _detect_nvidia(root: Path) -> GpuHardware | None:
    """Find the NVIDIA GPUs and their device files under the file system `root`, or return None if there are none."""
    numbers = _gpu_numbers(len(_glob(root, "proc/driver/nvidia/gpus/*")))
    if not numbers:
        return None
    cards = {root / f"dev/nvidia{number}" for number in numbers}
    cards.update(_glob(root, "dev/nvidia[0-9]*"))  # In a container, the files keep the host's numbers.
    return GpuHardware("nvidia", numbers, (root / "dev/nvidiactl", root / "dev/nvidia-uvm"), tuple(sorted(cards)))


def _detect_amd(root: Path) -> GpuHardware | None:
    """Detect AMD GPUs, numbered as in ROCm. Return None if none has enough memory for compute work."""
    nodes = sorted(_glob(root, "sys/class/kfd/kfd/topology/nodes/[0-9]*"), key=lambda node: int(node.name))
    # Nodes without a GPU ID are CPUs.
    gpus = [node for node in nodes if read_or_empty(node / "gpu_id") not in ("", "0")]
    card_files = {node: _amd_card_file(root, node) for node in gpus}
    # A container may have the files of only some GPUs, and ROCm counts only these.
    visible = [node for node, file in card_files.items() if file is None or path_exists(file)]
    if visible:
        gpus = visible

    compute_numbers = []
    cards = []
    card_ids = {}
    for number, node in enumerate(gpus):
        # The driver derives this ID from the card's slot.
        card_ids[str(number)] = f"AMD-{read_or_empty(node / 'gpu_id')}"
        memory = _AMD_MEMORY.search(read_or_empty(node / "mem_banks/0/properties"))
        if memory is not None and int(memory[1]) >= AMD_BYTES_MIN:
            compute_numbers.append(str(number))
        # The file of a display GPU is needed too. ROCm skips a GPU that it cannot open, which shifts the numbers.
        if file := card_files[node]:
            cards.append(file)
    if not compute_numbers:
        return None
    return GpuHardware("amd", tuple(compute_numbers), (root / "dev/kfd",), tuple(cards), card_ids=card_ids)


def _amd_card_file(root: Path, node: Path) -> Path | None:
    minor = _AMD_RENDER_MINOR.search(read_or_empty(node / "properties"))
    return root / f"dev/dri/renderD{minor[1]}" if minor is not None else None


def _detect_wsl(root: Path) -> GpuHardware | None:
    controls = _glob(root, "dev/dxg")
    return GpuHardware("wsl", control_files=controls) if controls else None


def _gpu_numbers(count: int) -> tuple[str, ...]:
    return tuple(str(number) for number in range(count))


def _glob(root: Path, *patterns: str) -> tuple[Path, ...]:
    paths: list[Path] = []
    for pattern in patterns:
        with contextlib.suppress(OSError):  # A driver can be unloaded at any time.
            paths += sorted(root.glob(pattern))
    return tuple(paths)
