"""Creates GPU device files, finds the groups they require, and checks that they can be opened."""

import contextlib
import errno
import grp
import os
import stat
import subprocess
import time
from pathlib import Path

from taskd.util.formats.problem import Problem
from taskd.util.system.file_status import path_exists
from taskd.worker.supervisor.gpus.hardware import GpuHardware

GPU_GROUPS = ("render", "video")  # Tasks never get any other group, because it could grant access to more than GPUs.
# Each write to this file starts taskd-gpus.service. The directory is the RuntimeDirectory of taskd-tasks.service.
REQUEST_FILE = Path("/run/taskd-tasks/prepare-gpus")
PREPARE_S_MAX = 1.5
PREPARE_POLL_S = 0.05
_CONTROL_MINOR = 255  # the minor number of /dev/nvidiactl
_NOT_PREPARED_ERRNOS = (errno.ENOENT, errno.ENXIO, errno.ENODEV)  # The file is missing, or its kernel module is.
_GROUP_ACCESS = stat.S_IRGRP | stat.S_IWGRP
_PUBLIC_ACCESS = stat.S_IROTH | stat.S_IWOTH


def is_gpu_group(group_id: int) -> bool:
    """Whether the group is one of GPU_GROUPS. May block on a directory server."""
    try:
        return group_id != 0 and grp.getgrgid(group_id).gr_name in GPU_GROUPS
    except KeyError:
        return False


def required_group_ids(hardware: GpuHardware) -> set[int]:
    """Return the IDs of the groups that a task's user needs to open the GPU device files."""
    group_ids = set()
    for path in hardware.files:
        with contextlib.suppress(OSError):
            status = path.stat()
            is_for_group = status.st_mode & _GROUP_ACCESS == _GROUP_ACCESS
            is_public = status.st_mode & _PUBLIC_ACCESS == _PUBLIC_ACCESS
            if is_for_group and not is_public:
                group_ids.add(status.st_gid)
    return group_ids


def prepare_nvidia_files(hardware: GpuHardware) -> None:
    """Create the device files that CUDA would create on first use. Failures surface when the files are opened.

    CUDA relies on the setuid program nvidia-modprobe for this, which has no effect in a task with `no_new_privs`.
    """
    if _are_prepared(hardware):
        return
    with contextlib.suppress(OSError):
        if os.environ.get("RUNTIME_DIRECTORY") == str(REQUEST_FILE.parent):
            _trigger_prepare_unit(hardware)
        else:
            _run_nvidia_modprobe(*(f"-c={minor}" for minor in (_CONTROL_MINOR, *hardware.numbers)))
            _run_nvidia_modprobe("-u", "-c=0")


def _are_prepared(hardware: GpuHardware) -> bool:
    """Whether NVIDIA's control files exist with their kernel modules loaded, and each GPU has a device file."""
    with contextlib.ExitStack() as stack:
        errors = open_files(hardware.control_files, stack)
    if any(error.errno in _NOT_PREPARED_ERRNOS for error in errors):
        return False
    return sum(path_exists(path) for path in hardware.card_files) >= len(hardware.numbers)


def _trigger_prepare_unit(hardware: GpuHardware) -> None:
    """Trigger taskd-gpus.service, which creates the device files, and wait up to PREPARE_S_MAX for them."""
    REQUEST_FILE.write_bytes(b"")
    deadline = time.monotonic() + PREPARE_S_MAX
    while not _are_prepared(hardware) and time.monotonic() < deadline:
        time.sleep(PREPARE_POLL_S)


def _run_nvidia_modprobe(*arguments: str) -> None:
    # This process may be root, so search its PATH rather than the one sent by the worker.
    command = ["nvidia-modprobe", *arguments]
    subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)


def open_files(paths: tuple[Path, ...], stack: contextlib.ExitStack) -> list[OSError]:
    """Open device files as a task would, until `stack` is closed, and return the errors.

    Can hang in the driver.
    """
    errors = []
    for path in paths:
        try:
            stack.callback(os.close, os.open(path, os.O_RDWR | os.O_CLOEXEC))
        except OSError as error:
            errors.append(error)
    return errors


def file_problem(error: OSError, hardware: GpuHardware, user: str) -> Problem:
    """Build the problem for a device file that the task user cannot open."""
    path = error.filename
    if error.errno == errno.EACCES:
        advice = _access_advice(path, user)
    elif error.errno == errno.EPERM:
        advice = "permit this device in the container or the systemd unit in which tasks run"
    elif error.errno in _NOT_PREPARED_ERRNOS and hardware.platform == "nvidia":
        advice = (
            "install nvidia-modprobe on that machine. If it is installed, see why this fails: sudo modprobe nvidia-uvm"
        )
    else:
        advice = "check the driver's messages with `sudo dmesg`, or restart that machine"
    return Problem("gpu", f"no task gets a GPU, because tasks cannot open {path}: {error.strerror}", advice, "files")


def _access_advice(path: str, user: str) -> str:
    """Return advice for granting a user access to a device file: join its group, or else change its group."""
    with contextlib.suppress(OSError):
        group = os.stat(path).st_gid
        if is_gpu_group(group) and group not in os.getgroups():
            command = f"sudo usermod --append --groups {grp.getgrgid(group).gr_name} {user}"
            return f"run on that machine: {command}; then restart it, so that taskd gets the new group"
    return f"run on that machine: sudo chgrp render {path} && sudo chmod g+rw {path}; a udev rule makes this permanent"
