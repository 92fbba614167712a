"""Starts a task's first process from the shim, the way a shell would."""

import errno
import fcntl
import mmap
import os
import subprocess
import termios
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from taskd.core.tasks.spec import PROGRAM_NOT_FOUND, error_info
from taskd.util.system import programs
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, error_type
from taskd.worker.supervisor.messages import CommandLine

# Reserved for the files that a process inherits, so that the shim's own files get other numbers.
INHERITED_DESCRIPTORS = range(3, 9)
SETUP_FAILED_STATUS = 125  # as env(1) and timeout(1) report their own failures


class NotStarted(Exception):
    """The command cannot be started. `status` is the exit code that a shell would give."""

    def __init__(self, kind: str, message: str, status: int, *, is_out_of_space: bool = False) -> None:
        super().__init__(message)
        self.error = error_info(kind, message)
        self.status = status
        self.is_out_of_space = is_out_of_space  # The disk filled up during setup.


def require_software(command_line: CommandLine) -> None:
    """Raise NotStarted if the task's environment is gone, since PATH would silently fall back to system programs."""
    if command_line.software and not os.access(f"{command_line.software}/bin", os.X_OK):
        message = (
            f"the task's software is not available: {command_line.software}/bin does not exist, "
            "or its user cannot enter it"
        )
        raise NotStarted(MACHINE_ERROR, message, SETUP_FAILED_STATUS)


def require_program(command_line: CommandLine, environment: dict[str, str]) -> str:
    """Return the file that a shell would try to run from the current directory. Raises NotStarted."""
    if not command_line.argv or not command_line.argv[0]:
        raise NotStarted("ValueError", "there is nothing to run", programs.NOT_FOUND_STATUS)
    path = environment.get("PATH", os.defpath)
    program = programs.find_program(command_line.argv[0], path)
    if program is None:
        # Anyone who can view the task sees this message.
        message = programs.not_found_message(command_line.argv[0], "a secret" if command_line.has_secret_path else path)
        raise NotStarted(PROGRAM_NOT_FOUND, message, programs.NOT_FOUND_STATUS)
    if os.path.isabs(command_line.argv[0]):
        try:
            os.stat(program)
        except FileNotFoundError as error:
            message = programs.exec_error_message(error, program)
            raise NotStarted(PROGRAM_NOT_FOUND, message, programs.NOT_FOUND_STATUS) from None
        except OSError, ValueError:
            pass  # `start_process` explains these.
    return program


def start_process(
    command_line: CommandLine, environment: dict[str, str], files: Sequence[int], cgroup: int | None, program: str = ""
) -> int:
    """Start a process in the current directory and a new process group, and return its PID. Raises NotStarted.

    Args:
        environment: Its complete environment.
        files: Its descriptors 0, 1, 2 and so on; the caller still owns them. If descriptor 1 is a terminal, the process
            gets a new session with that terminal.
        cgroup: An open `cgroup.procs` of the cgroup that the process joins before exec.
        program: The result of `require_program`, if the caller already has it.
    """
    program = program or require_program(command_line, environment)
    name = command_line.argv[0]
    try:
        try:
            return _spawn(program, command_line.argv, environment, files, cgroup)
        except OSError as error:
            if error.errno != errno.ENOEXEC or not programs.is_shell_script(program):
                raise
            shell = programs.default_shell()
            return _spawn(shell, (shell, program, *command_line.argv[1:]), environment, files, cgroup)
    except OSError as error:
        message = programs.exec_error_message(
            error, program, display_name=name if command_line.has_secret_path else program
        )
        # A task cannot choose the disk that its input files are placed on.
        is_disk_at_fault = all(map(programs.is_on_noexec_disk, (program, environment.get("TASKD_TASK_DIR", ""))))
        kind = MACHINE_ERROR if is_disk_at_fault else error_type(error)
        raise NotStarted(kind, message, programs.exit_code_for_exec_error(error)) from None
    except ValueError as error:  # A NUL character, or "=" in a variable name.
        raise NotStarted("ValueError", f"cannot run {name!r}: {error}", programs.NOT_EXECUTABLE_STATUS) from None


def _spawn(
    program: str, argv: Sequence[str], environment: dict[str, str], files: Sequence[int], cgroup: int | None
) -> int:
    """Start a program with `files` as its descriptors 0, 1, 2 and so on, and return its PID.

    Popen cannot renumber descriptors above 2, so those are first duplicated onto the shim's reserved descriptors, which
    are reset to /dev/null afterward.
    """
    stdin, stdout, stderr, *extra_fds = files
    inherited = INHERITED_DESCRIPTORS[: len(extra_fds)]
    has_terminal = os.isatty(stdout)
    try:
        for descriptor, target_fd in zip(extra_fds, inherited, strict=True):
            os.dup2(descriptor, target_fd)
        with _before_exec(cgroup, has_terminal=has_terminal) as prepare:
            process = subprocess.Popen(
                argv,
                executable=program,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                pass_fds=inherited,
                env=environment,
                process_group=None if has_terminal else 0,
                start_new_session=has_terminal,
                preexec_fn=prepare,  # noqa: PLW1509  # it takes no lock that another thread could hold
            )
    finally:
        for target_fd in inherited:
            os.dup2(0, target_fd, inheritable=False)
    process.returncode = 0  # The shim waits for the process, so Popen must not.
    return process.pid


@contextmanager
def _before_exec(cgroup: int | None, *, has_terminal: bool) -> Iterator[Callable[[], None] | None]:
    """Yield a `preexec_fn` that joins the cgroup and acquires the terminal. Raises NotStarted if it fails."""
    if cgroup is None and not has_terminal:
        yield None  # Lets Popen use vfork, which is much faster.
        return

    def prepare() -> None:
        if cgroup is not None:
            try:
                os.write(cgroup, b"0")
            except OSError as error:
                join_errno[0] = error.errno or errno.EIO
                raise
        if has_terminal:
            fcntl.ioctl(1, termios.TIOCSCTTY, 0)

    with mmap.mmap(-1, 1) as join_errno:  # Shared with the child, because Popen discards preexec_fn's exception.
        try:
            yield prepare
        except subprocess.SubprocessError:
            raise _before_exec_error(join_errno[0]) from None


def _before_exec_error(join_errno: int) -> NotStarted:
    """Build the error for a child that could not join its cgroup or, if `join_errno` is 0, acquire its terminal."""
    if not join_errno:
        return NotStarted("NoTerminal", "the command cannot take control of its terminal", SETUP_FAILED_STATUS)
    message = f"the command cannot join its cgroup: {os.strerror(join_errno)}"
    if join_errno == errno.EACCES:  # Older kernels check the writer's permissions rather than the opener's.
        message += ". This needs Linux 5.16, or a current long-term kernel"
    return NotStarted("NoControlGroup", message, SETUP_FAILED_STATUS)
