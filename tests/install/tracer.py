"""Tries each method of inspecting the processes whose PIDs are given as arguments, and prints the permitted ones as
JSON.
"""

import contextlib
import ctypes
import errno
import json
import os
import struct
import sys

PTRACE_SEIZE = 0x4206
PIDFD_OPEN = 434  # conda's Python has no os.pidfd_open.
PIDFD_GETFD = 438
PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}[os.uname().machine]
# struct perf_event_attr for the task-clock software counter, excluding kernel time.
TASK_CLOCK = struct.pack("=IIQ24xQ16x", 1, 64, 1, 0b1100000)

libc = ctypes.CDLL(None, use_errno=True)


def permitted_methods(pid: int) -> list[str]:
    # An iovec for one byte at address 0. The kernel checks permissions first, so EFAULT means that access is permitted.
    byte = struct.pack("PN", 0, 1)
    calls = {
        "ptrace": (libc.ptrace, PTRACE_SEIZE, pid, 0, 0),
        "pidfd_getfd": (libc.syscall, PIDFD_GETFD, libc.syscall(PIDFD_OPEN, pid, 0), 0, 0),
        "process_vm_readv": (libc.process_vm_readv, pid, byte, 1, byte, 1, 0),
        "process_vm_writev": (libc.process_vm_writev, pid, byte, 1, byte, 1, 0),
        "mem": (libc.open, f"/proc/{pid}/mem".encode(), os.O_RDONLY),
        "environ": (libc.open, f"/proc/{pid}/environ".encode(), os.O_RDONLY),
        "perf": (libc.syscall, PERF_EVENT_OPEN, TASK_CLOCK, pid, -1, -1, 0),
    }
    permitted = []
    for name, (function, *arguments) in calls.items():
        result = function(*(ctypes.c_long(value) if isinstance(value, int) else value for value in arguments))
        if result >= 0 or ctypes.get_errno() == errno.EFAULT:
            permitted.append(name)
    return permitted


if __name__ == "__main__":
    methods_by_pid = {}
    for target in set(map(int, sys.argv[1:])) - {os.getpid()}:
        with contextlib.suppress(ProcessLookupError):
            methods_by_pid[target] = permitted_methods(target)
    json.dump(methods_by_pid, sys.stdout)
