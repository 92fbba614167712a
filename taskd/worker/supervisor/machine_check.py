"""Checks that this machine has what a task needs to start: disk space, file descriptors and processes.

The checks actually use each resource, so they detect every kind of limit. The worker, the supervisor and shims each run
them with their own privileges and limits. `margin` multiplies the amount that must be free.
"""

import contextlib
import errno
import os
import resource
import shlex
import threading
from collections.abc import Callable, Sequence

import msgspec

from taskd.errors import FilesCorrupt
from taskd.util.formats.problem import Problem
from taskd.util.formats.sizes import format_size
from taskd.util.system import linux
from taskd.util.system.descriptors import probe_descriptors
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.users import TaskIdentity
from taskd.worker.supervisor.workdirs import Workdirs

# The error type of an attempt that failed because of the machine. It is requeued if it had not started, else lost.
MACHINE_ERROR = "MachineError"

FREE_BYTES_MIN = 1 << 20
DISK_SIZE_DIVISOR = 64  # On a small disk, the required free space is the disk's size divided by this number.
FREE_INODES_MIN = 16  # An attempt needs four directories and up to seven taskd files.
FREE_PROCESSES_MIN = 2  # a shim and its command
TEST_FILE_BYTES = 8192  # Some file systems store smaller files inline, without allocating a block.
HELPER_S_MAX = 30.0
PIDS_SHOWN_MAX = 5

_DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.EUCLEAN, errno.ESTALE)
_LOST_SERVER_ERRNOS = (errno.ENOTCONN, errno.ECONNABORTED, errno.EHOSTDOWN)  # FUSE and network file systems
_LIMIT_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.EAGAIN, errno.ENOMEM)
_SUPERVISOR = "the task supervisor"
_decode_problems = msgspec.msgpack.Decoder(list[Problem]).decode


def error_type(error: Exception) -> str:
    """Return the error type to report for an exception that prevented an attempt's start or result upload.

    MACHINE_ERROR makes the attempt be requeued or count as lost, instead of failing.
    """
    machine_errnos = (*_DISK_ERRNOS, *_LOST_SERVER_ERRNOS, *_LIMIT_ERRNOS)
    if isinstance(error, FilesCorrupt) or (isinstance(error, OSError) and error.errno in machine_errnos):
        return MACHINE_ERROR
    return type(error).__name__


def check_space(path_or_fd: str | int, name: str, margin: int = 1) -> Problem | None:
    """Return a problem if the disk containing `path_or_fd` is full. `name` is the path to display. Raises OSError."""
    disk = os.statvfs(path_or_fd)
    can_use_reserved_blocks = os.geteuid() == 0
    free_blocks = disk.f_bfree if can_use_reserved_blocks else disk.f_bavail
    free_bytes = free_blocks * disk.f_frsize
    needed_bytes = margin * min(FREE_BYTES_MIN, disk.f_blocks * disk.f_frsize // DISK_SIZE_DIVISOR)
    path = shlex.quote(name)
    if free_bytes < needed_bytes:
        free = format_size(free_bytes) if free_bytes else "0 bytes"
        return Problem("disk", f"the disk of {name} is full: {free} free", f"delete files there: df -h {path}", name)
    if disk.f_files and disk.f_favail < margin * FREE_INODES_MIN:  # Some file systems do not count inodes.
        text = f"the disk of {name} has too many files: {disk.f_favail} inodes free"
        return Problem("disk", text, f"delete files there: df -i {path}", name)
    return None


def check_disk(directory: str, name: str, margin: int) -> Problem | None:
    """Return a problem if `directory` has too little free space or a test write fails, otherwise None.

    `name` is the path to display, and `margin` multiplies the space that must be free. Blocks if the disk hangs.
    """
    path = f"{directory}/.write-test"
    try:
        if problem := check_space(directory, name, margin):
            return problem
        with open(path, "wb") as file:
            file.write(bytes(TEST_FILE_BYTES))
    except OSError as error:
        return disk_problem(name, error)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(path)
    return None


def disk_problem(name: str, error: OSError) -> Problem | None:
    """Convert an error in the directory `name` to a problem, or return None if the disk is not the cause."""
    path = shlex.quote(name)
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return None
    if error.errno == errno.ENOSPC:
        return Problem("disk", f"the disk of {name} is full", f"delete files there: df -h {path}; df -i {path}", name)
    if error.errno == errno.EDQUOT:
        advice = "delete files there, or raise the quota: sudo repquota -as"
        return Problem("disk", f"the disk quota for {name} is used up", advice, name)
    if error.errno == errno.EROFS:
        advice = f"check the disk for errors, then remount it: sudo dmesg | tail; findmnt -T {path}"
        return Problem("disk", f"the disk of {name} is read-only", advice, name)
    advice = f"check the directory and its disk: ls -ld {path}; sudo dmesg | tail"
    return Problem("disk", f"{name} cannot be written: {error.strerror}", advice, name)


def check_descriptors(process_name: str, margin: int) -> Problem | None:
    """Return a problem if this process is almost out of file descriptors. `process_name` is for display."""
    free_count, error = probe_descriptors(margin)
    if error is None:
        return None
    if error.errno == errno.ENFILE:
        advice = f"raise the system limit: sudo sysctl fs.file-max={1 << 24}"
        return Problem("file_descriptors", "the machine has too many open files", advice, process_name)
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    text = f"{process_name} has too few file descriptors: {free_count} of {limit} are free"
    advice = f"raise its limit: sudo prlimit --pid {os.getpid()} --nofile={max(65_536, 2 * limit)}"
    return Problem("file_descriptors", text, advice, process_name)


def check_processes(process_name: str, pid: int, margin: int) -> Problem | None:
    """Return a problem unless this process can still start `margin` times FREE_PROCESSES_MIN more processes.

    The check starts threads, which are cheaper and count against the same limits. `process_name` and `pid` identify the
    process to mention in the problem.
    """
    release_threads = threading.Event()
    started: list[threading.Thread] = []
    try:
        for _ in range(margin * FREE_PROCESSES_MIN):
            thread = threading.Thread(target=release_threads.wait, daemon=True)
            thread.start()
            started.append(thread)
    except RuntimeError:
        return _process_problem(process_name, pid)
    finally:
        release_threads.set()
        for thread in started:
            thread.join()
    return None


def _process_problem(process_name: str, pid: int) -> Problem:
    """Build the problem for a taskd process that cannot fork."""
    advice = (
        "kill processes of the user who has the most: ps -eLo user= | sort | uniq -c; "
        f"or raise the limit that was reached: prlimit --pid {pid} --nproc; systemctl status {pid}"
    )
    return Problem(
        "processes",
        f"{process_name} cannot start processes: a process or memory limit was reached",
        advice,
        process_name,
    )


def unkillable_problems(pids: Sequence[int]) -> list[Problem]:
    """Return a problem for processes that survived SIGKILL, if any. Other tasks can still run."""
    if not pids:
        return []
    text = f"{len(pids)} killed process{'es of tasks do' if len(pids) > 1 else ' of a task does'} not exit"
    command = f"ps -o pid,user,wchan:20,args -p {','.join(map(str, pids[:PIDS_SHOWN_MAX]))}"
    advice = f"fix the hung disk or device, stop the debugger that holds them, or reboot: {command}"
    return [Problem("no_progress", text, advice, "unkillable")]


class SupervisorCheck:
    """The supervisor's machine checks, run in a child process as the task user, in a directory under `path`."""

    def __init__(self, children: ChildProcesses, workdirs: Workdirs, path: str, user: TaskIdentity) -> None:
        self._children = children
        self._workdirs = workdirs
        self._path = path
        self._user = user

    def run(self, margin: int, processes_max: int, on_done: Callable[[list[Problem]], None]) -> None:
        """Check that the machine has the file descriptors, disk space and processes to start a task.

        `on_done` receives the problems found, possibly before this returns. `margin` multiplies the amount of each
        resource that must be free.
        """
        if problem := check_descriptors(_SUPERVISOR, margin):
            on_done([problem])
            return
        try:
            directory = self._workdirs.create(self._user.uid, self._user.gid)
        except OSError as error:
            problem = disk_problem(self._path, error)
            on_done([problem] if problem else [])
            return

        def on_problems(problems: list[Problem]) -> None:
            self._workdirs.remove(directory, self._user.uid)
            on_done(problems + unkillable_problems(self._children.unkillable))

        try:
            self._start_helper(directory, margin, processes_max, on_problems)
        except OSError:
            on_problems([_process_problem(_SUPERVISOR, os.getpid())])

    def _start_helper(
        self, directory: str, margin: int, processes_max: int, on_problems: Callable[[list[Problem]], None]
    ) -> None:
        """Check the disk and the process limit in a child process that runs as the task user. Raises OSError."""

        def run_checks() -> bytes:
            self._user.become(processes_max)
            linux.prctl(linux.PR_SET_DUMPABLE, 0)  # The helper has a copy of the supervisor's memory.
            problems = check_disk(directory, self._path, margin), check_processes(_SUPERVISOR, os.getppid(), margin)
            return msgspec.msgpack.encode([problem for problem in problems if problem])

        def on_result(result: bytes) -> None:
            on_problems(_decode_problems(result) if result else [])  # A task of the same user can kill the helper.

        self._children.query_helper(run_checks, HELPER_S_MAX, on_result)
