"""Runs shell scripts on a machine: over the system's ssh, or directly on this machine."""

import base64
import os
import shutil
import subprocess
import time
from pathlib import Path
from selectors import EVENT_READ, EVENT_WRITE, DefaultSelector

from taskd.errors import TaskdError
from taskd.util.formats.sizes import format_size

CONNECT_TIMEOUT_S = 15
STEP_TIMEOUT_S = 900.0  # enough to copy the program over a slow link
SSH_FAILED = 255  # ssh's exit code for its own errors.
ERROR_LINES_MAX = 6
OUTPUT_BYTES_MAX = 1 << 20  # A remote machine may be hostile, and this machine usually runs a scheduler.
CHUNK_BYTES = 1 << 16
_KEEPALIVE_OPTIONS = ("-oServerAliveInterval=5", "-oServerAliveCountMax=6", f"-oConnectTimeout={CONNECT_TIMEOUT_S}")


class MachineFailed(TaskdError):
    """A step on one machine has failed."""

    code = "machine_failed"  # If a command failed, `details` has its "exit_code".


class Unreachable(MachineFailed):
    """ssh cannot log in to a machine. `needs_user` is True if a password or other user input would help."""

    def __init__(self, message: str, *, needs_user: bool = False) -> None:
        super().__init__(message)
        self.needs_user = needs_user


class MachineShell:
    """A shell on one machine. All calls share one ssh connection, so a password is requested only once.

    Args:
        destination: The ssh destination, such as "anna@lab2". Empty for this machine.
        control_directory: A private directory for the shared connection's control socket.
    """

    def __init__(self, destination: str = "", control_directory: Path | None = None) -> None:
        self.destination = destination
        self.sudo_password: str | None = None
        self._ssh = ["ssh", "-T", "-oControlMaster=auto", f"-oControlPath={control_directory}/%C", *_KEEPALIVE_OPTIONS]

    def log_in(self) -> None:
        """Connect, letting ssh prompt in the terminal. Raises Unreachable."""
        command = [*self._ssh, "-oControlPersist=10m", "--", self.destination, "true"]
        if subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode != 0:
            raise Unreachable("ssh cannot log in")

    def close(self) -> None:
        if self.destination and shutil.which("ssh"):
            subprocess.run([*self._ssh, "-Oexit", "--", self.destination], capture_output=True, check=False)

    def run(
        self, script: str, stdin: bytes = b"", *, with_sudo: bool = False, timeout_s: float | None = STEP_TIMEOUT_S
    ) -> str:
        """Run an sh script, and return its output. Secrets belong in `stdin`. Raises MachineFailed, Unreachable."""
        # Base64 lets a script pass unchanged through any login shell, such as csh or fish.
        argv = ["sh", "-c", f'eval "$(echo {base64.b64encode(script.encode()).decode()} | base64 -d)"']
        if with_sudo and self.sudo_password is None:
            argv = ["sudo", "-n", *argv]
        elif with_sudo:
            argv = ["sudo", "-k", "-S", "--prompt=", *argv]  # With -k, sudo always reads the first line.
            stdin = f"{self.sudo_password}\n".encode() + stdin
        if self.destination:
            line = " ".join(f"'{argument}'" for argument in argv)
            argv = [*self._ssh, "-oControlPersist=10m", "-oBatchMode=yes", "--", self.destination, line]
        try:
            # The local machine is trusted, and its node list can exceed the limit.
            completed = _run_bounded(argv, stdin, timeout_s, OUTPUT_BYTES_MAX if self.destination else None)
        except subprocess.TimeoutExpired:
            raise MachineFailed(f"a command did not finish within {timeout_s:.0f} s") from None
        except FileNotFoundError:
            raise MachineFailed(f"{argv[0]} is not installed on this machine: install it") from None
        errors = completed.stderr.decode(errors="replace")
        if completed.returncode == SSH_FAILED and self.destination:
            raise _login_error(self.destination, errors)
        if completed.returncode != 0:
            problem = _last_lines(errors) or f"a command exited with code {completed.returncode}"
            raise MachineFailed(problem, details={"exit_code": completed.returncode})
        return completed.stdout.decode(errors="replace")


def _run_bounded(
    argv: list[str], stdin: bytes, timeout_s: float | None, bytes_max: int | None
) -> subprocess.CompletedProcess[bytes]:
    """Like subprocess.run, but raise MachineFailed if stdout and stderr together exceed `bytes_max`."""
    deadline = None if timeout_s is None else time.monotonic() + timeout_s

    def remaining_s() -> float | None:
        """Return the seconds until the deadline, or None without one. Raises TimeoutExpired once it has passed."""
        if deadline is not None and time.monotonic() >= deadline:
            raise subprocess.TimeoutExpired(argv, timeout_s or 0.0)
        return None if deadline is None else deadline - time.monotonic()

    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe) as process, DefaultSelector() as selector:
        assert process.stdin is not None
        output = bytearray()
        errors = bytearray()
        unsent = memoryview(stdin)
        os.set_blocking(process.stdin.fileno(), False)
        selector.register(process.stdin, EVENT_WRITE)
        for file, received in ((process.stdout, output), (process.stderr, errors)):
            assert file is not None
            selector.register(file, EVENT_READ, received)
        try:
            while selector.get_map():
                for key, _ in selector.select(remaining_s()):
                    if key.fileobj is process.stdin:
                        unsent = _write_some(key.fd, unsent)
                        if not unsent:
                            selector.unregister(process.stdin)
                            process.stdin.close()
                    elif chunk := os.read(key.fd, CHUNK_BYTES):
                        key.data.extend(chunk)
                    else:
                        selector.unregister(key.fileobj)
                if bytes_max is not None and len(output) + len(errors) > bytes_max:
                    raise MachineFailed(
                        f"the command's output exceeds {format_size(bytes_max)}: check the machine for problems"
                    )
            return subprocess.CompletedProcess(argv, process.wait(remaining_s()), bytes(output), bytes(errors))
        except BaseException:
            process.kill()
            raise


def _write_some(pipe: int, data: memoryview) -> memoryview:
    """Write one chunk of the data to a pipe, and return the rest. The rest is dropped if the reader is gone."""
    try:
        return data[os.write(pipe, data[:CHUNK_BYTES]) :]
    except BrokenPipeError:
        return data[:0]


def _login_error(destination: str, errors: str) -> Unreachable:
    """Translate the stderr of a failed ssh login into an error with advice."""
    if "IDENTIFICATION HAS CHANGED" in errors:
        return Unreachable(
            "the machine's ssh host key differs from the known one. If the machine was reinstalled, "
            f"`ssh {destination}` prints how to forget the old key"
        )
    if "Host key verification failed" in errors:
        return Unreachable(
            f"the machine's ssh host key is not known yet: log in once with `ssh {destination}`", needs_user=True
        )
    if "Permission denied" in errors:
        return Unreachable(f"ssh cannot log in without a password: run `ssh-copy-id {destination}`", needs_user=True)
    return Unreachable(_last_lines(errors) or "the connection was closed")


def _last_lines(text: str) -> str:
    lines = [line.strip().removeprefix("taskd: ") for line in text.splitlines() if line.strip()]
    return "\n".join(lines[-ERROR_LINES_MAX:])
