"""Idempotent installation steps. Each checks whether it is already done, and prints what it does."""

import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from taskd.errors import ConfigError, TaskdError
from taskd.util.system.file_status import path_exists, path_is_dir, path_is_symlink

COMMAND_TIMEOUT_S = 150.0  # `systemctl start` waits until the daemon is ready, 90 s at most.
PROGRESS_INTERVAL_S = 10.0
_BOOTED = Path("/run/systemd/system")  # The path that sd_booted(3) checks.


class StepFailed(TaskdError):
    """An installation step failed. The preceding steps are done, and can safely run again."""

    code = "step_failed"


class InstallSteps:
    """Modifies a machine, or a disk image under `root`. All methods can raise StepFailed.

    `log` receives one line per step. Unless `is_verbose`, it receives only the steps that are left to the user.
    """

    def __init__(self, root: Path, is_dry_run: bool, log: Callable[[str], None], *, is_verbose: bool = True) -> None:
        self.root = root
        self.is_image = root != Path("/")
        self.is_dry_run = is_dry_run
        self._log = log
        self._is_verbose = is_verbose

    def report(self, verb: str, description: str) -> None:
        """Print one step. Unless verbose, print only "skip" steps, because they leave something for the user to do."""
        if self._is_verbose or verb == "skip":
            self._log(f"{verb:8} {description}")

    def check_systemd(self) -> None:
        """Raise ConfigError unless systemd manages this machine. A dry run or a disk image does not need it."""
        if not (self.is_dry_run or self.is_image or path_exists(_BOOTED)):
            raise ConfigError("systemd does not manage this machine: start taskd with the service manager that does")

    def read(self, name: str) -> str | None:
        try:
            return self._path(name).read_text()
        except OSError, UnicodeDecodeError:
            return None

    def write(self, name: str, text: str) -> bool:
        """Write a file, preserving its mode and owner. Returns whether it is new or changed."""
        path = self._path(name)
        existing = self.read(name)
        if existing == text:
            self.report("keep", f"{_display_path(name)}: unchanged")
            return False
        if not self.is_dry_run:
            try:
                _write_atomically(path.resolve(), text)
            except OSError as error:
                raise StepFailed(f"{path} cannot be written: {error.strerror}") from None
        self.report("write" if existing is None else "replace", _display_path(name))
        return True

    def link(self, path: Path, target: Path) -> None:
        """Atomically create or replace a symlink."""
        if path_is_symlink(path) and path.readlink() == target:
            self.report("keep", f"{path}: unchanged")
            return
        if not self.is_dry_run:
            temporary = path.with_name(f".{path.name}.new")
            try:
                path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
                temporary.unlink(missing_ok=True)
                temporary.symlink_to(target)
                temporary.replace(path)
            except OSError as error:
                raise StepFailed(f"{path} cannot be written: {error.strerror}") from None
        self.report("link", f"{path} to {target}")

    def remove(self, name: str) -> bool:
        """Remove a file, symlink or directory. Returns whether it existed."""
        path = self._path(name)
        if not path_exists(path) and not path_is_symlink(path):
            return False
        if not self.is_dry_run and path_is_dir(path) and not path_is_symlink(path):
            _remove_directory(path)
        elif not self.is_dry_run:
            path.unlink()
            if path.parent.suffix == ".d" and "@" in path.parent.name and not any(path.parent.iterdir()):
                path.parent.rmdir()  # the empty drop-in directory of a unit
        self.report("remove", _display_path(name))
        return True

    def run(self, *command: str) -> None:
        """Report a command as an installation step, and run it unless this is a dry run. Raises StepFailed."""
        self.report("run", " ".join(command))
        if not self.is_dry_run:
            _check_exit(run_program(*command))

    def run_worker_stop(self, *command: str) -> None:
        """Like `run`, for a systemctl command that may stop a worker. systemd limits how long that takes."""
        self.report("run", " ".join(command))
        if self.is_dry_run:
            return
        is_done = threading.Event()

        def report_progress() -> None:
            started_at = time.monotonic()
            while not is_done.wait(PROGRESS_INTERVAL_S):
                waited_s = time.monotonic() - started_at
                self._log(f"{'wait':8} for the worker's open calls and uploads to finish: {waited_s:.0f} s so far")

        with ThreadPoolExecutor(1) as thread:
            thread.submit(report_progress)
            try:
                _check_exit(run_program(*command, timeout_s=None))
            finally:
                is_done.set()

    def _path(self, name: str) -> Path:
        return self.root / name.lstrip("/")


def _check_exit(process: subprocess.CompletedProcess[str]) -> None:
    if process.returncode != 0:
        raise StepFailed(f"`{' '.join(process.args)}` failed: {(process.stderr or process.stdout).strip()}")


def _remove_directory(path: Path) -> None:
    """Delete a directory tree, even if it contains read-only directories. Raises StepFailed."""
    try:
        if os.geteuid() != 0:
            _make_writable(path)
        shutil.rmtree(path)
    except OSError as error:
        raise StepFailed(f"{path} cannot be removed: {error.filename}: {error.strerror}") from None


def _make_writable(directory_root: Path) -> None:
    """Give the owner full access to all directories of a tree, so that it can be deleted.

    Data in a worker's cache is read-only, and tasks can leave directories with any permissions.
    """
    directory_root.chmod(0o700)
    for directory, names, _ in os.walk(directory_root):
        for path in (Path(directory, name) for name in names):
            if not path_is_symlink(path):
                path.chmod(0o700)


def run_program(*command: str, timeout_s: float | None = COMMAND_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
    """Run a command. Raises StepFailed if it cannot start or times out."""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    except FileNotFoundError:
        raise StepFailed(f"{command[0]} not found on this machine: taskd's service needs systemd") from None
    except subprocess.TimeoutExpired:
        raise StepFailed(f"`{' '.join(command)}` did not finish within {timeout_s:.0f} s") from None


def is_active(*systemctl_arguments: str) -> bool:
    """Whether a unit is running or starting. The arguments are its name, plus `--user` for a user unit."""
    if shutil.which("systemctl") is None:
        return False
    state = run_program("systemctl", "is-active", *systemctl_arguments).stdout.strip()
    return state not in ("inactive", "failed", "unknown", "")


def _write_atomically(path: Path, text: str) -> None:
    """Write a file atomically. An existing file keeps its owner and mode, and a new one is readable by all."""
    temporary = path.with_name(f".{path.name}.new")
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    temporary.touch(0o600)  # Settings may contain a database password.
    temporary.write_text(text)
    if path_exists(path):
        status = path.stat()
        shutil.chown(temporary, status.st_uid, status.st_gid)
        shutil.copymode(path, temporary)
    else:
        temporary.chmod(0o644)
    temporary.replace(path)


def _display_path(name: str) -> str:
    """Return a file's absolute path as the installed machine sees it, without the disk image's root."""
    return "/" + name.lstrip("/")
