"""Installs and removes the service. Each step first checks whether it is already done, and prints what it does."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from taskd.errors import ConfigError, TaskdError
from taskd.install.unit_files import CONFIG, NEEDRESTART, ROLES, STATE, USERS, File, files, settings_file, unit

COMMAND_TIMEOUT_S = 150.0  # `systemctl start` waits until the daemon is ready, 90 s at most.
_UNITS = "etc/systemd/system"
_VENDOR_UNITS = "usr/lib/systemd/system"
_BOOTED = Path("/run/systemd/system")  # The path that sd_booted(3) checks.
_TASKS = ("taskd-tasks.socket", "taskd-tasks.service", "taskd.slice")


class StepFailed(TaskdError):
    """A step of the installation failed. The steps before it are done; they can safely run again."""

    code = "step_failed"


class Installation:
    """The service on one machine, or in a disk image below `root`. `say` gets one line for each step."""

    def __init__(self, root: Path, is_dry: bool, say: Callable[[str], None]) -> None:
        self._root = root
        self._is_image = root != Path("/")
        self._is_dry = is_dry
        self._say = say

    def install(self, roles: Sequence[str], program: Sequence[str], is_now: bool) -> None:
        """Start roles with the machine, and with `is_now` also at once. Raises StepFailed, ConfigError."""
        self._check_permitted()
        has_changed = False
        for file in files(program, is_package=False):
            has_changed = self._put(file) or has_changed
        self._put(settings_file())
        root = [f"--root={self._root}"] if self._is_image else []
        self._run("systemd-sysusers", *root, "taskd.conf")
        self._run("systemd-tmpfiles", *root, "--create", "taskd.conf")
        if not self._is_image and has_changed:
            self._run("systemctl", "daemon-reload")
        units = [unit(role) for role in roles]
        self._run("systemctl", *root, "enable", "--quiet", *units)
        if is_now and not self._is_image:
            # The supervisor is not restarted here: the worker replaces an old supervisor when no task is running.
            self._run("systemctl", "restart" if has_changed else "start", *units)

    def remove(self, roles: Sequence[str], is_purge: bool) -> None:
        """Remove the service. State, settings and key stay, unless `is_purge`. Raises StepFailed, ConfigError."""
        self._check_permitted()
        rest = [role for role in ROLES if role not in roles]
        others = [other for other in rest if self._is_enabled(other) or self._is_active(other)]
        if others and is_purge:
            raise ConfigError(
                f"{unit(others[0])} is installed or runs too, and uses the same settings and key: remove it first, "
                f"with `taskd service remove --role {others[0]}`"
            )
        kept = [other for other in rest if (self._root / STATE[0] / other).exists()]
        own = files(["/usr/bin/taskd"], is_package=False)
        has_units = (self._root / _UNITS / "taskd@.service").exists()
        if has_units or self._is_package():
            self._disable(*map(unit, roles))
        else:
            self._report("keep", "nothing: the service is not installed")
        if others:
            self._report("keep", f"the units, which {unit(others[0])} needs")
            return
        if has_units:
            forwards = (self._root / _UNITS).glob("*.wants/taskd-forward@*.service")
            self._disable(*_TASKS, *(path.name for path in forwards))
        has_removed = [self._drop(file.path) for file in own if file.path != NEEDRESTART or not self._is_package()]
        if any(has_removed) and not self._is_image:
            self._run("systemctl", "daemon-reload")
        if is_purge and kept:
            for role in roles:
                self._drop(f"{STATE[0]}/{role}")
            self._report("keep", f"/{STATE[0]} and /{CONFIG}, with the state of a {kept[0]}: purge that role too")
        elif is_purge:
            for path in (str(Path(CONFIG).parent), *STATE, "run/taskd"):
                self._drop(path)
            self._report("keep", f"the users {', '.join(USERS)}: a file somewhere may still be theirs")
        else:
            self._report("keep", f"/{CONFIG} and /{STATE[0]}; --purge removes them")

    def _check_permitted(self) -> None:
        if os.geteuid() != 0 and not self._is_dry:
            raise ConfigError("installing a service takes root; --dry-run shows what would be done")
        if not (self._is_dry or self._is_image or _BOOTED.exists()):
            raise ConfigError("systemd does not run this machine: start taskd with the service manager that does")

    # -- Steps ---------------------------------------------------------------------------------------------------------

    def _report(self, verb: str, what: str) -> None:
        self._say(f"{verb:8} {what}")

    def _put(self, file: File) -> bool:
        """Write the file. Returns whether it is new or has changed."""
        path = self._root / file.path
        vendor = self._root / file.path.replace("etc/", "usr/lib/", 1)
        there = _read(path)
        if file.path == CONFIG and path.exists():
            kept = "these are your settings"
        elif _read(vendor) == file.text:
            kept = "the system's package has it"
        else:
            kept = "unchanged" if there == file.text else ""
        if kept:
            self._report("keep", f"/{file.path}: {kept}")
            return False
        if not self._is_dry:
            temporary = path.with_name(f".{path.name}.new")
            try:
                path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
                temporary.write_text(file.text)
                temporary.chmod(0o644)
                temporary.replace(path)
            except OSError as error:
                raise StepFailed(f"{path} cannot be written: {error.strerror}") from None
        self._report("write" if there is None else "replace", f"/{file.path}")
        return True

    def _drop(self, name: str) -> bool:
        """Remove a file or a directory. Returns whether it was there."""
        path = self._root / name
        if not path.exists():
            return False
        if not self._is_dry and path.is_dir():
            shutil.rmtree(path)
        elif not self._is_dry:
            path.unlink()
            if path.parent.suffix == ".d" and "@" in path.parent.name and not any(path.parent.iterdir()):
                path.parent.rmdir()
        self._report("remove", f"/{name}")
        return True

    def _disable(self, *units: str) -> None:
        root = [f"--root={self._root}"] if self._is_image else ["--now"]
        self._run("systemctl", *root, "disable", "--quiet", *units)

    def _run(self, *command: str) -> None:
        self._report("run", " ".join(command))
        if not self._is_dry:
            done = _run(*command)
            if done.returncode != 0:
                raise StepFailed(f"`{' '.join(command)}` failed: {(done.stderr or done.stdout).strip()}")

    # -- Checks --------------------------------------------------------------------------------------------------------

    def _is_enabled(self, role: str) -> bool:
        return any((wants / unit(role)).is_symlink() for wants in (self._root / _UNITS).glob("*.wants"))

    def _is_active(self, role: str) -> bool:
        """Whether the unit of this role is running or starting, enabled or not."""
        if self._is_image or shutil.which("systemctl") is None:
            return False
        return _run("systemctl", "is-active", unit(role)).stdout.strip() not in ("inactive", "failed", "unknown", "")

    def _is_package(self) -> bool:
        return (self._root / _VENDOR_UNITS / "taskd@.service").exists()


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    """Run a command. Raises StepFailed if it cannot start or does not end."""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)
    except FileNotFoundError:
        raise StepFailed(f"there is no {command[0]} on this machine: taskd's service needs systemd") from None
    except subprocess.TimeoutExpired:
        raise StepFailed(f"`{' '.join(command)}` did not end within {COMMAND_TIMEOUT_S:.0f} s") from None


def _read(path: Path) -> str | None:
    try:
        return path.read_text()
    except (OSError, UnicodeDecodeError):
        return None
