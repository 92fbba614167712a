"""Which GPUs a worker offers in each hardware and driver state, using a fake filesystem root and a fake nvidia-smi."""

import shutil
from pathlib import Path

import pytest

from taskd.config.settings import WorkerSection
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.constraints import matches, parse
from taskd.core.tasks.spec import TaskSpec, to_milli_units
from taskd.daemon.worker.devices import Devices
from taskd.daemon.worker.gpu_inventory import GpuInventory, configured_gpus
from taskd.protocol.messages import AttemptKey, Term
from taskd.worker.supervisor.gpus import nvidia_smi
from taskd.worker.supervisor.gpus.check import check_gpus
from taskd.worker.supervisor.gpus.device_files import required_group_ids
from taskd.worker.supervisor.gpus.hardware import find_hardware
from taskd.worker.supervisor.messages import GpusChecked
from tests.support import nvidia_smi as said
from tests.support.package_index import write_files

NVIDIA_FILES = ("dev/nvidiactl", "dev/nvidia-uvm", "dev/nvidia0", "dev/nvidia1")
PCI_DEVICE_FILES = {"sys/bus/pci/devices/01/vendor": "0x10de\n", "sys/bus/pci/devices/01/class": "0x030200\n"}


class GpuMachine:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.smi = said.NvidiaSmi(root / "bin")
        self.environment = {"PATH": self.smi.path}
        self.inventory = GpuInventory(0.0)

    def add(self, *paths: str) -> None:
        write_files(self.root, dict.fromkeys(paths, ""))

    def load_nvidia_driver(self) -> None:
        self.add("proc/driver/nvidia/gpus/01/information", "proc/driver/nvidia/gpus/02/information", *NVIDIA_FILES)

    def add_amd_gpu(self, node: int, size_bytes: int) -> None:
        files = {
            "gpu_id": f"{node}\n",
            "properties": f"drm_render_minor {128 + node}\n",
            "mem_banks/0/properties": f"heap_type 1\nsize_in_bytes {size_bytes}\n",
        }
        write_files(self.root / f"sys/class/kfd/kfd/topology/nodes/{node}", {**files})
        self.add("dev/kfd", f"dev/dri/renderD{128 + node}")

    def remove_amd_gpu(self, node: int) -> None:
        shutil.rmtree(self.root / f"sys/class/kfd/kfd/topology/nodes/{node}")

    def remove_nvidia_smi(self) -> None:
        self.environment = {"PATH": "/nonexistent"}

    def check(self) -> tuple[list[str], str]:
        """Run a GPU check. Return the offered GPUs, and the problems and their advice as one string."""
        named = configured_gpus(self.inventory.setting)
        hardware = find_hardware(self.root, are_gpus_configured=named is not None)
        smi = nvidia_smi.NvidiaSmi(self.environment, 60.0, is_wsl=hardware.platform == "wsl")
        self.inventory.update(check_gpus(self.root, hardware, smi, named, "anna"))
        gpus = self.inventory.gpu_set()
        problems = "; ".join(f"{problem.text}: {problem.advice}" for problem in self.inventory.problems())
        assert problems.isprintable()
        return [name for name in gpus.names if name not in gpus.excluded], problems

    def assert_offers(self, names: list[str], *fragments: str) -> None:
        """Assert that `names` are offered and that the problems contain each fragment. Without fragments, expect no
        problems.
        """
        offered, problems = self.check()
        assert (offered, bool(problems)) == (names, bool(fragments)), problems
        for fragment in fragments:
            assert fragment in problems


@pytest.fixture
def machine(tmp_path: Path) -> GpuMachine:
    return GpuMachine(tmp_path)


@pytest.mark.parametrize(
    ("script", "words", "remedy"),
    [
        (said.MISMATCH, "Driver/library version mismatch", "restart"),
        (said.NO_DRIVER, "couldn't communicate", "modprobe nvidia"),
        (said.ONE_OFF_THE_BUS, "0000:17:00.0: Unknown Error", "restart"),
        (f"{said.ONE_OFF_THE_BUS} >&2", "0000:17:00.0: Unknown Error", "restart"),
        (said.ALL_OFF_THE_BUS, "No devices were found", "restart"),
        (f"echo '2, GPU-2, {said.NEEDS_RESET}'", "[GPU requires reset]", "--gpu-reset"),
        ("echo '2, [GPU is lost], [GPU is lost], 0, 0, T4'", "[GPU is lost]", "restart"),
        ("echo 'words of a later driver'; exit 255", "words of a later driver", "restart"),
    ],
)
def test_broken_driver_excludes_all_gpus_until_it_recovers(machine, script, words, remedy):
    machine.load_nvidia_driver()
    machine.assert_offers(["0", "1"])
    machine.smi.before(script)
    machine.assert_offers([], words, remedy)
    assert machine.inventory.labels()["gpu.memory"] == "24GiB", (
        "the label stays, so that a task with this constraint waits"
    )
    machine.smi.before("kill -SEGV $$")
    machine.assert_offers([], words, "does not notice")
    machine.smi.reset()
    machine.assert_offers(["0", "1"])


@pytest.mark.parametrize(
    "script",
    [
        "echo 'WARNING: infoROM is corrupted at gpu 0000:17:00.0'; status=14",
        "case $1 in *mig*) echo 'Field is not a valid field to query.'; exit 2; esac",
        "case $1 in *apps*) echo 'GPU-0f00d, [Not Supported], [Not Supported], [Not Supported]'; esac",
        "case $1 in *apps*) echo 'GPU is lost, says the name of a process'; esac",
        "sed -i 's/1200, 35/[Not Supported], [N\\/A]/' gpus",
    ],
)
def test_nvidia_smi_warnings_and_unsupported_fields_are_tolerated(machine, script):
    machine.load_nvidia_driver()
    machine.smi.before(script)
    machine.assert_offers(["0", "1"])


@pytest.mark.parametrize(
    "script", ["kill -SEGV $$", "exit 0", r"printf '\377\033[2J\n'; exit", "exit 2", "case $1 in *apps*) exit 1; esac"]
)
def test_inconclusive_nvidia_smi_excludes_no_gpus(machine, script):
    machine.load_nvidia_driver()
    machine.smi.before(script)
    machine.assert_offers(["0", "1"], "does not notice")


def test_gpus_are_excluded_until_first_check_completes_or_fails(machine):
    assert "CUDA_VISIBLE_DEVICES" in machine.inventory.gpu_set().variables
    machine.inventory.update(GpusChecked("nvidia", ("0",), is_checked=False))
    assert machine.inventory.gpu_set().excluded == {"0"}
    machine.inventory.update(GpusChecked("nvidia", ("0",), is_checked=False, error="it does not answer"))
    assert machine.inventory.usable == ["0"]


def test_advertised_gpus_follow_driver_load_and_unload(machine):
    machine.smi.before(said.NO_DRIVER)
    machine.assert_offers([])  # No card is known, so nothing is missing.
    assert "CUDA_VISIBLE_DEVICES" in machine.inventory.gpu_set().variables
    write_files(machine.root, {**PCI_DEVICE_FILES})
    for _ in range(2):
        machine.assert_offers([], "couldn't communicate")
        machine.load_nvidia_driver()
        machine.smi.reset()
        machine.assert_offers(["0", "1"])
        shutil.rmtree(machine.root / "proc")
        machine.smi.before(said.NO_DRIVER)


def test_vanished_gpu_is_reported(machine):
    machine.assert_offers(["0", "1"])
    machine.smi.gpus(said.T4)
    machine.assert_offers(["0"], "no longer lists what was GPU 1")
    assert machine.inventory.labels()["gpu.model"] == "Tesla-T4"
    machine.inventory.setting = ("0",)
    machine.assert_offers(["0"])


def test_configured_gpu_index_does_not_select_other_card_after_renumbering(machine):
    machine.assert_offers(["0", "1"])
    machine.smi.write("gpus", f"0, GPU-1f00d, {said.RTX}\n")
    machine.assert_offers(["0"], "what was GPU 0 (GPU-0f00d)")
    machine.inventory.setting = ("0",)
    machine.assert_offers([], "now means another card")
    machine.smi.reset()
    machine.assert_offers(["0"])


def test_gpu_in_prohibited_compute_mode_is_not_advertised(machine):
    machine.smi.gpus(said.RTX, compute_mode="Prohibited")
    machine.assert_offers([], "Prohibited", "nvidia-smi -i 0 -c DEFAULT")
    machine.smi.reset()
    machine.assert_offers(["0", "1"])


@pytest.mark.parametrize(
    ("visible", "offered"), [("1", ["1"]), ("1, 0,7", ["0", "1"]), ("GPU-1f", ["1"]), ("", []), ("-1", [])]
)
def test_worker_honors_cuda_visible_devices(machine, monkeypatch, visible, offered):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    machine.assert_offers(offered)
    assert "CUDA_VISIBLE_DEVICES" in machine.inventory.gpu_set().variables
    machine.inventory.setting = ("0",)
    machine.assert_offers(["0"])


def test_cuda_visible_devices_index_does_not_select_hidden_card_after_renumbering(machine, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    machine.assert_offers(["0"])
    machine.smi.write("gpus", f"0, GPU-1f00d, {said.RTX}\n")
    machine.assert_offers([], "now means another card")


def test_gpu_listed_by_index_and_uuid_counts_once(machine):
    machine.inventory.setting = ("0", "GPU-0f")
    machine.assert_offers(["0"], "list one GPU twice")


@pytest.mark.parametrize("path", NVIDIA_FILES)
def test_missing_device_file_excludes_gpus(machine, path):
    machine.load_nvidia_driver()
    (machine.root / path).unlink()
    machine.assert_offers([], path, "nvidia-modprobe")
    machine.remove_nvidia_smi()
    machine.assert_offers([], path)
    machine.add(path)
    machine.assert_offers(["0", "1"])


def test_container_needs_only_device_files_of_its_gpus(machine):
    machine.load_nvidia_driver()
    (machine.root / "dev/nvidia0").unlink()
    machine.smi.gpus(said.T4)
    machine.inventory.setting = 1.0
    machine.assert_offers(["0"])


def test_gpus_setting_is_trusted_without_nvidia_smi(machine):
    machine.remove_nvidia_smi()
    machine.assert_offers([])
    assert machine.inventory.gpu_set().variables == ()
    machine.inventory.setting = ("a", "MIG-b")
    machine.assert_offers(["a", "MIG-b"])
    machine.inventory.setting = 0.5
    assert machine.inventory.gpu_set().amount == 500


def test_amd_gpus_need_device_files_but_not_nvidia_smi(machine):
    machine.smi.before(said.NO_DRIVER)
    for node, size_bytes in {0: 64 << 30, 1: 16 << 30, 2: 1 << 29, 10: 8 << 30}.items():
        machine.add_amd_gpu(node, size_bytes)
    machine.assert_offers(["0", "2"])  # Node 0 is the CPU, and node 2 is its integrated GPU.
    assert machine.inventory.gpu_set().variables == ("ROCR_VISIBLE_DEVICES",)
    (machine.root / "dev/dri/renderD129").unlink()
    machine.inventory = GpuInventory(0.0)
    machine.assert_offers(["1"])  # as in a container
    shutil.rmtree(machine.root / "dev/dri")
    machine.assert_offers([], "renderD129")


def test_task_keeps_its_amd_gpu_when_indexes_shift(machine):
    def can_start_on(name: str, number: int) -> bool:
        devices.set_gpus(machine.inventory.gpu_set())
        key = AttemptKey(number.to_bytes(16), 1, Term(1, 2, 3), 4)
        spec = TaskSpec("command", resources={"gpus": to_milli_units(1)}, env={"TASKD_RESOURCE_GPUS": name})
        assigned = devices.assign_to(LaunchRequest(key, spec))
        return isinstance(assigned, LaunchRequest) and assigned.spec.env["ROCR_VISIBLE_DEVICES"] == name

    devices = Devices(WorkerSection())
    for node, size_bytes in {1: 16 << 30, 2: 1 << 29, 3: 16 << 30, 4: 16 << 30}.items():
        machine.add_amd_gpu(node, size_bytes)
    machine.assert_offers(["0", "2", "3"])
    assert can_start_on("0", 1)
    assert can_start_on("2", 2)
    machine.remove_amd_gpu(1)
    machine.assert_offers(["1", "2"], "GPU 0")
    assert not can_start_on("1", 3)  # The card of the second task is now number 1.
    assert can_start_on("2", 3)
    machine.add_amd_gpu(1, 16 << 30)
    machine.assert_offers(["0", "2", "3"])


def test_configured_amd_gpu_index_does_not_select_other_card_after_renumbering(machine):
    machine.inventory.setting = ("0",)
    machine.add_amd_gpu(1, 16 << 30)
    machine.add_amd_gpu(2, 16 << 30)
    machine.assert_offers(["0"])
    machine.remove_amd_gpu(1)
    machine.assert_offers([], "now means another card")


def test_vanished_integrated_gpu_is_reported_if_configured(machine):
    machine.inventory.setting = 2.0
    machine.add_amd_gpu(1, 1 << 29)
    machine.add_amd_gpu(2, 16 << 30)
    machine.assert_offers(["0", "1"])
    machine.remove_amd_gpu(1)
    machine.assert_offers(["0"], "does not list GPU 1")


def test_unix_group_is_required_only_if_it_grants_access_to_gpu_device_files(machine):
    machine.add_amd_gpu(1, 16 << 30)
    hardware = find_hardware(machine.root, are_gpus_configured=False)
    for mode, is_required in {0o666: False, 0o600: False, 0o660: True, 0o664: True}.items():
        for path in hardware.files:
            path.chmod(mode)
        assert bool(required_group_ids(hardware)) == is_required


def test_gpu_in_mig_mode_is_advertised_only_as_its_existing_mig_instances(machine):
    machine.smi.gpus(said.A100_IN_MIG_MODE, said.T4)
    machine.assert_offers(["1"], "GPU 0 is in MIG mode", "nvidia-smi -L")
    assert machine.inventory.labels()["gpu.memory"] == "15GiB"
    machine.inventory.setting = ("MIG-8f", "MIG-02")
    machine.smi.mig_instances("MIG-8f1c", "MIG-02ab")
    machine.assert_offers(["MIG-8f", "MIG-02"])
    assert machine.inventory.labels() == {}
    machine.smi.mig_instances()  # as after a boot
    machine.assert_offers([], "does not list GPU MIG-8f")


def test_gpu_is_detected_on_wsl(machine):
    machine.add("dev/dxg")
    machine.smi.gpus("8192, 900, [Unknown Error], NVIDIA GeForce RTX 3070")
    machine.assert_offers(["0"])


def test_gpu_is_detected_on_jetson(machine):
    machine.add("dev/nvgpu/igpu0/ctrl", "proc/driver/nvidia/gpus/display/information")
    machine.smi.write("gpus", "0, 1f0c6e2a-77b1, [N/A], [N/A], [N/A], Orin (nvgpu)\n")
    machine.smi.write("processes", "1f0c6e2a-77b1, [N/A], [N/A], [N/A]\n")
    machine.assert_offers(["0"])
    assert machine.inventory.labels() == {"gpu.model": "Orin-nvgpu"}
    machine.remove_nvidia_smi()
    machine.assert_offers(["0"])


def test_gpu_model_and_memory_constraints_match_only_if_true_for_every_gpu(machine):
    def labels(*names: str) -> dict[str, str]:
        machine.inventory.setting = names
        return machine.inventory.labels()

    machine.smi.gpus(said.RTX, said.T4, "[N/A], [N/A], [Not Supported], [N/A]")
    machine.check()
    assert labels("0") == {"gpu.model": "GeForce-RTX-4090", "gpu.memory": "24GiB"}
    assert labels("GPU-1f") == {"gpu.model": "Tesla-T4", "gpu.memory": "15GiB"}
    assert labels("2") == {}
    assert matches(parse("gpu.memory>=15GiB"), labels("0", "1"))
    unsatisfied = ("model=Tesla-T4", "model!=Tesla-T4", "memory in 15GiB,80GiB", "memory!=15GiB", "memory>=16GiB")
    for mixed in (labels("0", "1"), labels("1", "2")):
        assert [text for text in unsatisfied if matches(parse(f"gpu.{text}"), mixed)] == []
