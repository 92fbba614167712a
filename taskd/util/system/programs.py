"""Finds programs as a POSIX shell does, and explains exec failures.

Exit codes follow POSIX (Shell Command Language, 2.8.2). This module depends only on the standard library, because
nothing else is available to the initial process of a Slurm job.
"""

import contextlib
import errno
import os
import stat
import sys

PYTHON_VERSIONS = tuple(f"3.{minor}" for minor in range(9, 20))
BUNDLED_PYTHON = "python"  # the Python directory inside a taskd bundle: see install/deploy/bundle.py
POSIX_SHELL = "/bin/sh"
_BASH_PATHS = ("/bin/bash", "/usr/bin/bash", "/usr/local/bin/bash")  # Not PATH, which tasks and users can override.
NOT_EXECUTABLE_STATUS = 126
NOT_FOUND_STATUS = 127
_HEAD_BYTES = 256  # Linux reads this much of a file to find its interpreter.


def find_program(name: str, path: str) -> str | None:
    """Return the file that a shell would try to run, or None. Relative paths are relative to the current directory.

    A name without a slash is searched for in `path`. A non-executable match is returned only if no match is executable.
    """
    if "/" in name:
        return name
    not_executable = None
    for directory in path.split(os.pathsep):
        candidate = os.path.join(directory or ".", name)
        if os.path.isfile(candidate):
            if os.access(candidate, os.X_OK):
                return candidate
            not_executable = not_executable or candidate
    return not_executable


def default_shell() -> str:
    """Return the path of bash, or of the POSIX shell if this machine has no bash."""
    return next((path for path in _BASH_PATHS if os.access(path, os.X_OK)), POSIX_SHELL)


def container_shell_argv(line: str) -> tuple[str, ...]:
    """Return a command that runs a shell line in bash, or in the POSIX shell, wherever that command is started."""
    choose_shell = f'command -v bash >/dev/null && exec bash -c "$1"; exec {POSIX_SHELL} -c "$1"'
    return (POSIX_SHELL, "-c", choose_shell, POSIX_SHELL, line)


def is_shell_script(program: str) -> bool:
    """Whether a shell would interpret this file itself after exec fails with "Exec format error"."""
    first_line = _read_head(program).partition(b"\n")[0]
    return os.access(program, os.R_OK) and b"\0" not in first_line


def not_found_message(name: str, display_path: str) -> str:
    """Return the error message for a program that `find_program` did not find."""
    hint = f": for the file in the working directory, use ./{name}" if os.path.isfile(name) else ""
    if " " in name:
        hint = ": for a shell command line, use --shell"
    return f"there is no program {name!r} on this worker (PATH is {display_path}){hint}"


def exec_error_message(error: OSError, program: str, display_name: str = "") -> str:
    """Return the message for an execve(2) error. `display_name`, if given, is shown instead of the path `program`."""
    display_name = display_name or program
    if error.errno == errno.ENOENT and not os.path.exists(program):
        if os.path.islink(program):
            return f"cannot run {display_name!r}: it is a link to {os.readlink(program)!r}, which is not on this worker"
        hint = "" if os.path.isabs(program) else ": use a full path, or send it with --send"
        return f"there is no program {display_name!r} on this worker{hint}"
    return f"cannot run {display_name!r}: {_explain_exec_error(error, program)}"


def exit_code_for_exec_error(error: OSError) -> int:
    """Return the exit code that a shell reports for an execve(2) error."""
    return NOT_FOUND_STATUS if error.errno == errno.ENOENT else NOT_EXECUTABLE_STATUS


def shell_exit_code(status: int) -> int:
    """Convert a process status to a shell exit code. A negative `status` is the signal that killed the process."""
    return status if status >= 0 else 128 - status


def is_on_noexec_disk(path: str) -> bool:
    """Whether `path` is on a file system mounted with noexec. False if unknown."""
    try:
        return bool(os.statvfs(path).f_flag & os.ST_NOEXEC)
    except OSError:
        return False


def _explain_exec_error(error: OSError, program: str) -> str:
    """Explain an execve(2) error more helpfully than strerror does."""
    if error.errno == errno.E2BIG:
        return "its arguments and environment are too long for this system"
    if error.errno == errno.ENOEXEC:
        return f"it is not a program for this kind of machine (Linux on {os.uname().machine})"
    if error.errno == errno.ENOENT:
        return _explain_enoent(program)
    if error.errno == errno.EACCES:
        return _explain_eacces(program)
    return error.strerror or str(error)


def _explain_enoent(program: str) -> str:
    """Explain why the kernel reports "no such file" although the program exists."""
    interpreter = _read_interpreter(program)
    if not interpreter:
        return "its dynamic loader does not exist on this worker: it was built for another system"
    if interpreter.endswith("\r"):
        return "its lines end with CR LF, as on Windows: convert it with dos2unix"
    return f"its first line specifies the interpreter {interpreter!r}, which does not exist on this worker"


def _explain_eacces(program: str) -> str:
    """Explain why the kernel reports "permission denied" for a program."""
    try:
        mode = os.stat(program).st_mode
    except OSError:
        return "the user of the task may not enter one of the directories in this path"
    if stat.S_ISDIR(mode):
        return "it is a directory"
    if not mode & 0o111:
        return "it is not executable: use chmod +x"
    if is_on_noexec_disk(program):
        return "its file system is mounted with noexec"
    if os.access(program, os.X_OK) and (interpreter := _read_interpreter(program)):
        return f"the user of the task may not run its interpreter {interpreter!r}"
    return "the user of the task may not run it"


def _read_interpreter(program: str) -> str:
    """Return the interpreter in the shebang line, or "" if there is none."""
    first_line = _read_head(program).partition(b"\n")[0]
    if not first_line.startswith(b"#!"):
        return ""
    return os.fsdecode(first_line[2:].replace(b"\t", b" ").strip(b" ").partition(b" ")[0])


def _read_head(program: str) -> bytes:
    """Return the first bytes of a regular file, or b"" for other files and on error."""
    if not os.path.isfile(program):  # Opening a FIFO would block forever.
        return b""
    try:
        with open(program, "rb") as file:
            return file.read(_HEAD_BYTES)
    except OSError:
        return b""


def find_pythons(path: str) -> dict[str, str]:
    """Map each Python version, such as "3.11", to its first interpreter in `path`.

    The Python bundled with taskd is searched last. Scripts are skipped, because version managers install shims even for
    versions that are not installed.
    """
    found: dict[str, str] = {}
    for directory in (*path.split(os.pathsep), f"{sys.prefix}/{BUNDLED_PYTHON}/bin"):
        for version in PYTHON_VERSIONS:
            program = f"{directory}/python{version}"
            with contextlib.suppress(OSError), open(program, "rb") as file:
                if file.read(2) != b"#!":
                    found.setdefault(version, program)
    return found
