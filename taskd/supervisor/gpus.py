"""Runs nvidia-smi for the worker, and finds out which GPUs are used by programs outside taskd.

The supervisor does this because the worker's systemd unit hides the devices and the processes of other users.
"""

from __future__ import annotations

import contextlib
import os
import resource
import shutil
import signal
import subprocess
from collections.abc import Callable

import msgspec

from taskd.supervisor import messages as msg
from taskd.supervisor import process_tree
from taskd.supervisor.children import ChildProcesses
from taskd.supervisor.users import TaskIdentity
from taskd.system import linux

PROGRAM = "nvidia-smi"
GPU_QUERY = "--query-gpu=index,uuid,memory.total,memory.used,utilization.gpu,name"
PROCESS_QUERY = "--query-compute-apps=gpu_uuid,pid,process_name"
OUTPUT_BYTES_MAX = 1 << 20
QUOTED_CHARS_MAX = 200  # Characters of nvidia-smi's output that an error message quotes.
# Desktops, and NVIDIA's own server for shared GPUs. They can be listed as compute processes, and they never end.
IGNORED_PROGRAMS = (
    "X",
    "Xorg",
    "Xwayland",
    "cinnamon",
    "gnome-shell",
    "gnome-remote-desktop-daemon",
    "kwin_wayland",
    "kwin_x11",
    "mutter",
    "plasmashell",
    "sway",
    "nvidia-cuda-mps-server",
)

_decode_report = msgspec.msgpack.Decoder(msg.GpuReport).decode


class GpuQueries:
    """Answers QueryGpus in a helper process, because nvidia-smi hangs when the driver does."""

    def __init__(
        self, children: ChildProcesses, user: TaskIdentity, processes_max: int, tell: Callable[[msg.GpuReport], None]
    ) -> None:
        """nvidia-smi runs as `user`, whose processes are limited to `processes_max`."""
        self._children = children
        self._become_user = lambda: user.become(processes_max)
        self._tell = tell
        self._is_running = False

    def query(self, environment: dict[str, str], time_max_s: float) -> None:
        """Start a helper, unless the previous helper still runs. A helper waits for its nvidia-smi even after killing
        it, so at most one nvidia-smi can be stuck in the kernel."""
        if self._is_running:
            return
        try:
            self._start_helper(environment, time_max_s)
        except OSError as error:
            self._tell(msg.GpuReport(error=f"{PROGRAM} cannot be started: {error.strerror}"))

    def _start_helper(self, environment: dict[str, str], time_max_s: float) -> None:
        answer = linux.memfd_create("gpus")
        supervisor = os.getpid()

        def work() -> None:
            resource.setrlimit(resource.RLIMIT_FSIZE, (OUTPUT_BYTES_MAX, OUTPUT_BYTES_MAX))
            os.write(answer, msg.encode(_query(supervisor, environment, self._become_user, time_max_s)))

        def on_exit(status: int) -> None:
            self._is_running = False
            report = os.pread(answer, OUTPUT_BYTES_MAX, 0)
            os.close(answer)
            if status == 0:
                self._tell(_decode_report(report))
            else:
                self._tell(msg.GpuReport(error=f"the process that runs {PROGRAM} ended with status {status}"))

        try:
            self._children.fork(work, on_exit, (answer,))
        except OSError:
            os.close(answer)
            raise
        self._is_running = True


def _query(
    supervisor: int, environment: dict[str, str], become_user: Callable[[], None], time_max_s: float
) -> msg.GpuReport:
    """Runs in the helper process. The descendants of the process `supervisor` belong to tasks."""
    program = shutil.which(PROGRAM, path=environment.get("PATH", os.defpath))
    if program is None:
        return msg.GpuReport()
    try:
        gpu_lines = _run([program, GPU_QUERY], environment, become_user, time_max_s)
        if not gpu_lines:
            raise ValueError("lists no GPU")
        process_lines = _run([program, PROCESS_QUERY], environment, become_user, time_max_s)
        processes = [_read_process(line) for line in process_lines]
        outside = {uuid for uuid, pid, name in processes if _is_outside(pid, name, supervisor)}
        return msg.GpuReport(tuple(_read_gpu(line, outside) for line in gpu_lines))
    except (OSError, subprocess.SubprocessError) as error:
        return msg.GpuReport(error=f"{PROGRAM} cannot be started: {error}")
    except ValueError as error:
        return msg.GpuReport(error=f"{PROGRAM} {error}")


def _run(
    command: list[str], environment: dict[str, str], become_user: Callable[[], None], time_max_s: float
) -> list[str]:
    """The lines that a query prints. Raises ValueError with a phrase that follows the program's name, OSError."""
    with open(linux.memfd_create("output"), "rb") as output:
        process = subprocess.Popen(
            [*command, "--format=csv,noheader,nounits"],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=become_user,  # noqa: PLW1509  # the helper has one thread
        )
        try:
            status = process.wait(time_max_s)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            raise ValueError(f"does not answer within {time_max_s:g} s") from None
        output.seek(0)
        text = output.read().decode(errors="replace")
    if status != 0:
        raise ValueError(f"fails with status {status}: {_quoted(text)}")
    return [line for line in text.split("\n") if line.strip()]


def _read_gpu(line: str, outside: set[str]) -> msg.FoundGpu:
    """`outside`: the UUIDs of the GPUs that are in use outside taskd. Raises ValueError."""
    index, uuid, memory_mib, memory_used_mib, load_percent, model = _fields(line, 6)
    if _number(index) is None or not uuid.startswith("GPU-"):
        raise _unexpected(line)
    return msg.FoundGpu(
        index=index,
        uuid=uuid,
        model="" if model.startswith("[") else model,
        memory_mib=_number(memory_mib),
        memory_used_mib=_number(memory_used_mib),
        load_percent=_number(load_percent),
        is_used_outside=uuid in outside,
    )


def _read_process(line: str) -> tuple[str, int | None, str]:
    """The UUID of a GPU, and the id and program name of a process that computes on it. Raises ValueError."""
    uuid, pid, command = _fields(line, 3)
    if not uuid.startswith(("GPU-", "MIG-", "[")):
        raise _unexpected(line)
    return uuid, _number(pid), os.path.basename(command.partition(" ")[0])


def _is_outside(pid: int | None, program: str, supervisor: int) -> bool:
    if program in IGNORED_PROGRAMS:
        return False
    if pid is None:
        return True
    # Check existence last, so that a task that ends at this moment does not count as an outside process.
    return not process_tree.is_descendant(pid, supervisor) and _exists(pid)


def _exists(pid: int) -> bool:
    """Whether a process exists. This also works where /proc hides the processes of other users."""
    try:
        os.kill(pid, 0)  # Signal 0 only checks.
    except PermissionError:
        return True
    except ProcessLookupError:
        return False
    return True


def _fields(line: str, count: int) -> list[str]:
    """Split a line into `count` fields. The last field is a name, which can contain commas. Raises ValueError."""
    fields = [field.strip() for field in line.split(",", count - 1)]
    if len(fields) != count:
        raise _unexpected(line)
    return fields


def _number(text: str) -> int | None:
    """Parse a number. None if the driver does not know the value: "[N/A]", "[Not Supported]" and others."""
    is_number = text.isascii() and text.isdecimal() and len(text) < 10
    return int(text) if is_number else None


def _unexpected(line: str) -> ValueError:
    return ValueError(f"prints an unexpected line: {_quoted(line)}")


def _quoted(text: str) -> str:
    return ascii(text.strip()[:QUOTED_CHARS_MAX])
