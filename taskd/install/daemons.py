"""Starts an installed service's daemons, and queries systemd about them."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

from taskd import version
from taskd.errors import ConfigError
from taskd.install.steps import InstallSteps, StepFailed, is_active, run_program
from taskd.install.unit_files import ROLES, STOP_ORDER, system_unit, user_unit
from taskd.util.system import paths


class ServiceDaemons:
    """The scheduler and worker units of the system or user service. All methods can raise StepFailed."""

    def __init__(self, *, is_system: bool) -> None:
        self.is_system = is_system
        self._scope = [] if is_system else ["--user"]

    def check_unmasked(self, steps: InstallSteps, roles: Sequence[str]) -> None:
        """Raise ConfigError if systemd would refuse to enable one of these roles."""
        if steps.is_dry_run or steps.is_image:
            return
        for role in roles:
            if self._property(role, "LoadState") == "masked":
                systemctl = "sudo systemctl" if self.is_system else "systemctl --user"
                raise ConfigError(f"the {role} is masked", advice=f"first run `{systemctl} unmask {self._unit(role)}`")

    def start(
        self, steps: InstallSteps, roles: Sequence[str], startup_files: Sequence[Path], *, has_changed: bool
    ) -> None:
        """Start these roles, and restart each daemon that is running with an outdated program, unit, key or settings.

        The supervisor is not restarted here: the worker replaces an old supervisor when no task is running.

        Args:
            startup_files: The files that require a restart when they change. An earlier command may have changed them.
            has_changed: Whether this command changed one of them.
        """
        # Sequentially: if restarted together, the worker would be down until the scheduler is back. A running worker
        # goes first, because its open calls need a scheduler of its own version.
        for role in STOP_ORDER if self.is_running("worker") and self.is_running("scheduler") else ROLES:
            is_running = self.is_running(role)
            if role not in roles and not is_running:
                continue
            is_outdated = has_changed or (is_running and self._is_older_than(role, startup_files))
            try:
                run = steps.run_worker_stop if role == "worker" and is_running else steps.run
                run("systemctl", *self._scope, "restart" if is_outdated else "start", self._unit(role))
            except StepFailed as error:
                reason = self._last_log_line(role) or error.message
                raise StepFailed(f"the {role} failed to start: {reason}", advice=self.log_command(role)) from None

    def is_running(self, role: str) -> bool:
        return is_active(*self._scope, self._unit(role))

    def status_text(self, role: str) -> str:
        """Return the status that the daemon last reported to systemd, such as what it is waiting for."""
        return self._property(role, "StatusText")

    def log_command(self, role: str) -> str:
        return f"{'sudo journalctl' if self.is_system else 'journalctl --user'} -e -u {self._unit(role)}"

    def _is_older_than(self, role: str, files: Sequence[Path]) -> bool:
        """Whether one of these files has changed since the daemon of this role started, so it needs a restart."""
        started_us = self._property(role, "ActiveEnterTimestampMonotonic")
        if not started_us.isdecimal():
            return False
        age_s = time.monotonic() - int(started_us) / 1e6
        # Use ctime, because tar and rsync preserve an old mtime.
        change_times_utc = [max(file.lstat().st_ctime, file.stat().st_ctime) for file in files if os.path.exists(file)]
        return any(0 <= time.time() - changed_utc < age_s for changed_utc in change_times_utc)

    def _last_log_line(self, role: str) -> str:
        """Return the daemon's last log line since its latest start; empty if it cannot be read."""
        invocation = f"_SYSTEMD_INVOCATION_ID={self._property(role, 'InvocationID')}"
        return run_program("journalctl", "--quiet", "--output=cat", "--lines=1", invocation).stdout.strip()

    def _property(self, role: str, name: str) -> str:
        process = run_program("systemctl", *self._scope, "show", "--value", f"--property={name}", self._unit(role))
        return process.stdout.strip()

    def _unit(self, role: str) -> str:
        return system_unit(role) if self.is_system else user_unit(paths.host_name(), role)


def upgrade_marker_file(program: Sequence[str]) -> Path:
    """Return a file that an in-place upgrade of this program rewrites, so its age shows whether a restart is needed.

    This is the executable, or a taskd module if the command is a Python interpreter with arguments.
    """
    return Path(program[0] if len(program) == 1 else version.__file__)
