"""GPU machine states under the installed service. The driver is faked, and its device files alias /dev/null."""

import json
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from tests.support import nvidia_smi as said
from tests.support.machine import PACKAGES, Machine, debian_root
from tests.support.package import PROGRAM, package_skip_reason, run_on_host
from tests.support.package_index import write_files

pytestmark = [
    pytest.mark.skipif(bool(package_skip_reason()), reason=package_skip_reason()),
    pytest.mark.timeout(1200),  # The first run downloads Debian.
]

# Fake kernel interfaces. The units bind-mount them from /srv, where the tests can modify them.
FAKE_KERNEL = """[Service]
BindReadOnlyPaths=/srv/driver:/proc/driver /srv/class:/sys/class /srv/bus:/sys/bus
"""
FAKE_MODULES = "[Service]\nBindReadOnlyPaths=/srv/proc:/proc /srv/driver:/proc/driver\n"
MAKE_FILES = "umask 0; for name in ctl -uvm 0 1; do test -e /dev/nvidia$name || mknod /dev/nvidia$name c 1 3; done"
INSTALL_MODPROBE = "install /mnt/nvidia-modprobe /usr/bin"
INSTALL_SMI = "ln -sf /mnt/smi/nvidia-smi /usr/bin"
LOAD_DRIVER = "mkdir -p /srv/driver/nvidia/gpus/01 /srv/driver/nvidia/gpus/02"
UNLOAD_DRIVER = "rm -rf /srv/driver/nvidia /dev/nvidia*"
AMD_NODE = "/srv/class/kfd/kfd/topology/nodes/1"


class GpuServer(NamedTuple):
    machine: Machine
    smi: said.NvidiaSmi

    def restart(self) -> None:
        self.machine.run("systemctl stop taskd@worker taskd-tasks.service && systemctl start taskd@worker")

    def run_task(self, options: str, script: str, user: str = "anna") -> str:
        return self.machine.run(f"timeout 90 runuser -u {user} -- taskd run {options} --shell '{script}'")

    def wait_until_healthy(self) -> None:
        self.machine.until("taskd status | grep 'healthy'")


@pytest.fixture(scope="module")
def booted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GpuServer]:
    root = debian_root(f"{PACKAGES},nvidia-modprobe")
    if isinstance(root, str):
        pytest.skip(root)
    shared = tmp_path_factory.mktemp("machine") / "shared"
    run_on_host(sys.executable, "packaging/deb.py", "--program", PROGRAM, "--output", shared, "--compression=none")
    files = {
        "nvidia-modprobe": f"#!/bin/sh\ntest -e /proc/driver/nvidia || exit 1\n{MAKE_FILES}\n",
        "units/taskd-tasks.service.d/kernel.conf": FAKE_KERNEL,
        "units/taskd-gpus.service.d/kernel.conf": FAKE_MODULES,
        "units/taskd@worker.service.d/slots.conf": "[Service]\nEnvironment=TASKD_WORKER_SLOTS=4\n",
        "srv/bus/pci/devices/01/vendor": "0x10de\n",
        "srv/bus/pci/devices/01/class": "0x030000\n",
        "srv/proc/modules": "nvidia_uvm 1 0 - Live 0x0\nnvidia 1 1 nvidia_uvm, Live 0x0\n",
        "srv/proc/devices": "Character devices:\n195 nvidia\n511 nvidia-uvm\n",
    }
    write_files(shared, {**files})
    smi = said.NvidiaSmi(shared / "smi")
    machine = Machine(root, shared)
    try:
        machine.run("dpkg -i /mnt/*.deb && useradd --groups taskd anna && useradd --groups taskd bert")
        machine.run("cp -r /mnt/units/. /etc/systemd/system && cp -r /mnt/srv / && groupadd -f render")
        machine.run("mkdir /srv/driver /srv/proc/driver /srv/class && mv /usr/bin/nvidia-modprobe /root")
        machine.run("systemctl daemon-reload && systemctl start taskd@scheduler taskd@worker")
        yield GpuServer(machine, smi)
    finally:
        machine.power_off()


@pytest.fixture
def server(booted: GpuServer) -> GpuServer:
    """A healthy server with two GPUs."""
    booted.smi.reset()
    booted.machine.run(f"rm -rf /dev/dxg /dev/kfd /srv/class/kfd /usr/lib/wsl; {UNLOAD_DRIVER}")
    booted.machine.run(f"{INSTALL_MODPROBE} && {INSTALL_SMI} && {LOAD_DRIVER}")
    booted.restart()
    booted.run_task("--gpus 2", "true")
    booted.wait_until_healthy()
    return booted


class GpuState(NamedTuple):
    enter: Callable[[GpuServer], object]
    offered: str  # the GPUs that an exclusive task gets
    status: str  # a grep pattern for `taskd status`
    repair: str = "true"  # a shell command, run in addition to restoring nvidia-smi


def unload_driver(server: GpuServer) -> None:
    server.smi.before(said.NO_DRIVER)
    server.machine.run(UNLOAD_DRIVER)


def start_before_driver(server: GpuServer) -> None:
    unload_driver(server)
    server.restart()


def open_desktop(server: GpuServer) -> None:
    server.smi.processes((0, 1, 30, "/usr/bin/ptyxis"), (0, 1, 104, "/usr/bin/nautilus"), (0, 1, 400, "gnome-shell"))
    server.restart()  # This state causes no observable change that the test could wait for.


def become_wsl(server: GpuServer) -> None:
    server.machine.run(f"{UNLOAD_DRIVER} && mknod -m 666 /dev/dxg c 1 3")
    server.machine.run("mkdir -p /usr/lib/wsl/lib && mv /usr/bin/nvidia-smi /usr/lib/wsl/lib")
    server.smi.processes((0, 1, "[N/A]", "/Xwayland"), (0, 1 << 23, "[N/A]", "[Not Found]"))
    server.restart()


STATES = {
    "healthy": GpuState(lambda _: None, "0,1", "healthy"),
    "late driver": GpuState(start_before_driver, "", "t communicate.*modprobe nvidia", LOAD_DRIVER),
    "driver unloaded": GpuState(unload_driver, "", "t communicate.*modprobe nvidia", LOAD_DRIVER),
    "version mismatch": GpuState(lambda it: it.smi.before(said.MISMATCH), "", "library version mismatch.*restart"),
    "off the bus": GpuState(lambda it: it.smi.before(said.ONE_OFF_THE_BUS), "", "device handle.*restart"),
    "needs a reset": GpuState(lambda it: it.smi.gpus(said.RTX, said.NEEDS_RESET), "", "requires reset.*gpu-reset"),
    "hanging nvidia-smi": GpuState(lambda it: it.smi.before("sleep 600"), "0,1", "did not respond within 10 s"),
    "desktop": GpuState(open_desktop, "0,1", "healthy"),
    "GPU used outside taskd": GpuState(
        lambda it: it.smi.processes((0, 1, 9000, "python")), "1", "GPU 0: in use outside"
    ),
    "no device file": GpuState(
        lambda it: it.machine.run("rm /usr/bin/nvidia-modprobe /dev/nvidia-uvm"),
        "",
        "cannot open /dev/nvidia-uvm.*install nvidia-modprobe",
        INSTALL_MODPROBE,
    ),
    "no group": GpuState(
        lambda it: it.machine.run("chgrp disk /dev/nvidiactl && chmod 660 /dev/nvidiactl"),
        "",
        "cannot open /dev/nvidiactl: Permission denied.*chgrp render",
        "chgrp render /dev/nvidiactl",
    ),
    "MIG": GpuState(lambda it: it.smi.gpus(said.A100_IN_MIG_MODE, said.RTX), "1", "GPU 0 is in MIG mode"),
    "WSL": GpuState(become_wsl, "0,1", "healthy"),
}


@pytest.mark.parametrize("name", STATES)
def test_gpu_faults_affect_advertised_gpus_and_status_until_repaired(server: GpuServer, name: str) -> None:
    state = STATES[name]
    machine = server.machine
    state.enter(server)
    processes = machine.run("systemctl show --property MainPID taskd@worker taskd-tasks")
    machine.until(f"taskd status | tr -s ' \\n' ' ' | grep '{state.status}'")
    if state.offered:
        server.run_task("--gpus 1", "true")  # This waits for the first check after a restart.
        assert server.run_task("--exclusive", "echo $CUDA_VISIBLE_DEVICES") == state.offered
    opens_files = 'for file in /dev/nvidia*; do test ! -e "$file" || : <>$file; done'
    gpu_count = 2 if state.offered else 1
    waiting = machine.run(f"runuser -u bert -- taskd submit --gpus {gpu_count} --shell '{opens_files}'")
    if state.offered != "0,1":
        assert json.loads(machine.run(f"taskd show --json {waiting}"))["attempts"] == []
        assert "waits while GPUs are" in machine.run(f"taskd explain {waiting}")
    assert server.run_task("", "echo $CUDA_VISIBLE_DEVICES") == "-1"
    machine.run(state.repair)
    server.smi.reset()
    machine.run(f"taskd wait --timeout 1m {waiting}")
    server.wait_until_healthy()
    assert server.run_task("", "echo $CUDA_VISIBLE_DEVICES") == "-1"
    assert machine.run("systemctl show --property MainPID taskd@worker taskd-tasks") == processes


def test_gpu_tasks_get_only_the_unix_group_needed_for_amd_device_file(server: GpuServer) -> None:
    def groups(options: str, user: str = "anna") -> set[str]:
        return set(server.run_task(options, "id -Gn", user).split()) & {"render", "video", "disk"}

    machine = server.machine
    assert groups("--gpus 1") == set()
    machine.run(f"{UNLOAD_DRIVER} && mknod -m 660 /dev/kfd c 1 3 && chgrp disk /dev/kfd")
    machine.run(f"mkdir -p {AMD_NODE}/mem_banks/0 && echo 7 >{AMD_NODE}/gpu_id")
    machine.run(f"printf 'heap_type 1\\nsize_in_bytes {16 << 30}\\n' >{AMD_NODE}/mem_banks/0/properties")
    machine.run("groupdel render")  # The group may only be created later, by the driver's package.
    server.restart()
    machine.until("taskd status | grep /dev/kfd")
    assert groups("") == set()
    machine.run("groupadd render && chgrp render /dev/kfd")
    assert groups("--gpus 1") == groups("--gpus 1", "bert") == {"render"}
    script = ": <>/dev/kfd; echo $ROCR_VISIBLE_DEVICES; grep NoNewPrivs /proc/self/status"
    assert server.run_task("--gpus 1", script).split() == ["0", "NoNewPrivs:", "1"]


def test_real_nvidia_modprobe_creates_device_files_before_first_task(server: GpuServer) -> None:
    machine = server.machine
    listing = 'cd /dev && stat -c "%n %Hr:%Lr %a" nvidiactl nvidia0 nvidia1 nvidia-uvm'
    expected = ["nvidiactl 195:255 666", "nvidia0 195:0 666", "nvidia1 195:1 666", "nvidia-uvm 511:0 666"]
    machine.run("systemctl stop taskd@worker taskd-tasks.service")
    machine.run("cp -p /root/nvidia-modprobe /usr/bin && rm /dev/nvidia* && systemctl start taskd@worker")
    assert server.run_task("", listing).splitlines() == expected
    machine.until("taskd status | grep /dev/nvidiactl")  # No driver is behind these files, so they cannot be opened.
    machine.run("rm /dev/nvidia*")
    assert machine.until(listing).splitlines() == expected
    assert "taskd" not in machine.run("systemctl --failed")
