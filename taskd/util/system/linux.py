"""Linux system calls that the standard library does not provide, or provides only in some Python builds.

Builds that target an old libc, such as conda's, have no memfd, pidfd or file seals.
"""

import ctypes
import fcntl
import os
import signal
import struct

PR_SET_PDEATHSIG = 1
PR_SET_DUMPABLE = 4
PR_SET_NAME = 15
PR_SET_CHILD_SUBREAPER = 36
PR_SET_NO_NEW_PRIVS = 38

_CAPABILITY_VERSION_3 = 0x20080522
_FALLOC_KEEP_SIZE = 1
_FALLOC_PUNCH_HOLE = 2
_BLOCK_BYTES = 4096
_INITIAL_GROUPS_CAPACITY = 64
_PTRACE_DETACH = 17
_KCMP_VM = 1
# libc has no wrapper for kcmp(2), and its syscall number depends on the architecture.
_KCMP_NUMBERS = {"x86_64": 312, "aarch64": 272, "riscv64": 272, "armv7l": 378, "armv6l": 378, "ppc64le": 354}
_KCMP = _KCMP_NUMBERS.get(os.uname().machine)
# These syscall numbers are the same on all of those architectures. glibc added wrappers only in 2.36.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_MLOCK_ONFAULT = 1
_F_ADD_SEALS = 1033
_F_SEAL_SEAL = 1
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4

_libc = ctypes.CDLL(None, use_errno=True)
# In glibc, only fallocate64 always takes 64-bit offsets. In musl, fallocate does.
_fallocate = getattr(_libc, "fallocate64", None) or _libc.fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


def prctl(option: int, value: int | bytes) -> None:
    """Change an attribute of this process: see prctl(2). Raises OSError."""
    _raise_on_error(_libc.prctl(option, value if isinstance(value, bytes) else ctypes.c_ulong(value), 0, 0, 0))


def drop_capabilities() -> None:
    """Clear the effective, permitted and inheritable capabilities of this process. Raises OSError."""
    _raise_on_error(_libc.capset(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0), bytes(24)))


def group_list(user: str, gid: int) -> list[int]:
    """Return a user's group IDs, including `gid`. Raises OSError.

    Unlike `os.getgrouplist`, this releases the GIL while waiting for a directory service such as LDAP.
    """
    count = ctypes.c_int(_INITIAL_GROUPS_CAPACITY)
    while True:
        groups = (ctypes.c_uint * count.value)()
        if _libc.getgrouplist(os.fsencode(user), ctypes.c_uint(gid), groups, ctypes.byref(count)) >= 0:
            return groups[: count.value]
        if count.value <= len(groups):  # Otherwise `count` now holds the required size.
            raise OSError(f"cannot read the groups of {user}")


def release_free_memory() -> None:
    """Return unused heap pages to the kernel: see malloc_trim(3). Only glibc needs and provides this."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(ctypes.c_size_t(0))


def lock_code_pages() -> None:
    """Keep this process's code and libraries in RAM, so that the daemon stays responsive when memory runs out.

    The kernel would otherwise evict code before it kills a task. Pages are locked as they are faulted in (mlock2(2)),
    up to RLIMIT_MEMLOCK. This is a no-op with glibc older than 2.27.
    """
    if not hasattr(_libc, "mlock2"):
        return
    with open("/proc/self/maps", "rb") as maps:
        mappings = [line.split()[:5] for line in maps]
    executable_files = {
        (device, inode) for _, permissions, _, device, inode in mappings if b"x" in permissions and int(inode)
    }
    for addresses, _, _, device, inode in mappings:
        if (device, inode) in executable_files:
            start, end = (int(address, 16) for address in addresses.split(b"-"))
            _libc.mlock2(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MLOCK_ONFAULT)


def shares_address_space(pid: int, other_pid: int) -> bool:
    """Whether two processes share an address space, as they do between vfork and exec. False if unknown."""
    return _KCMP is not None and _syscall(_KCMP, pid, other_pid, _KCMP_VM, 0, 0) == 0


def stop_tracing(pid: int, status: int) -> None:
    """Detach from a child that called PTRACE_TRACEME and stopped with `status`, so that it continues.

    The signal that stopped the child is forwarded, except for the SIGTRAP that tracing raises on each exec.
    """
    stop_signal = os.WSTOPSIG(status)
    forwarded_signal = 0 if stop_signal == signal.SIGTRAP else stop_signal
    # This fails if the child was just killed.
    _libc.ptrace(_PTRACE_DETACH, pid, None, ctypes.c_void_p(forwarded_signal))


def pidfd_open(pid: int) -> int:
    """Open a close-on-exec descriptor for a process: see pidfd_open(2). Raises OSError."""
    return _raise_on_error(_syscall(_PIDFD_OPEN, pid, 0))


def pidfd_send_signal(pidfd: int, signal_number: int) -> None:
    """Signal a process through a descriptor from `pidfd_open`. Raises OSError."""
    _raise_on_error(_syscall(_PIDFD_SEND_SIGNAL, pidfd, signal_number, 0, 0))


def memfd_create(name: str, *, allows_sealing: bool = False) -> int:
    """Create an in-memory file and return its close-on-exec descriptor: see memfd_create(2). Raises OSError."""
    flags = _MFD_CLOEXEC | (_MFD_ALLOW_SEALING if allows_sealing else 0)
    return _raise_on_error(_libc.memfd_create(os.fsencode(name), flags))


def seal_size(descriptor: int) -> None:
    """Seal a memfd against resizing. It must have been created with `allows_sealing`. Raises OSError."""
    fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)


def punch_hole_before(descriptor: int, offset: int) -> int:
    """Deallocate all whole blocks before `offset`. The remaining data keeps its offsets.

    Returns the end of the hole. Raises OSError, including when the file system does not support holes.
    """
    start = offset // _BLOCK_BYTES * _BLOCK_BYTES
    _raise_on_error(_fallocate(descriptor, _FALLOC_PUNCH_HOLE | _FALLOC_KEEP_SIZE, 0, start))
    return start


def sync_file_system(descriptor: int) -> None:
    """Flush the file system that contains an open file to disk: see syncfs(2). Raises OSError."""
    _raise_on_error(_libc.syncfs(descriptor))


def _syscall(number: int, *arguments: int) -> int:
    return int(_libc.syscall(*map(ctypes.c_long, (number, *arguments))))


def _raise_on_error(result: int) -> int:
    """Return the result of a C function, or raise OSError from errno if it is negative."""
    if result < 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    return result
