"""Installs and removes taskd as a user service (`systemctl --user`), which does not need root.

The service uses the same settings and key as a daemon that this user starts manually. It also uses the same state
directory, unless the home directory is on a network file system.
"""

import os
import pwd
import time
from collections.abc import Sequence
from pathlib import Path

from taskd.config import settings
from taskd.errors import ConfigError
from taskd.install import takeover
from taskd.install.daemons import ServiceDaemons, upgrade_marker_file
from taskd.install.installations import link_command, remove_installations, remove_unused_installations, user_command
from taskd.install.key_file import check_same_cluster, check_scheduler_key, store_key
from taskd.install.program_path import command_link_target
from taskd.install.request import InstallRequest
from taskd.install.settings_file import change_settings
from taskd.install.steps import InstallSteps, run_program
from taskd.install.unit_files import ROLES, STOP_ORDER, user_unit, user_unit_text
from taskd.store.cluster_name import check_cluster_name
from taskd.util.system import paths
from taskd.util.system.file_status import path_exists, path_is_symlink

MANAGER_TIMEOUT_S = 20.0
POLL_S = 0.1
ORDER_FILE = "10-worker.conf"
ORDER = """[Unit]
# The files that tasks return at a stop need a leader, which may be on this machine.
After={scheduler}
"""
USER_SERVICE_LIMITATIONS = "all tasks run as this user, no other user can submit there, and CPU time is not limited"


class UserService:
    """The current user's service.

    Args:
        steps: Applies the changes.
        directory: A directory for the program, owned by this user and on a local disk.
        is_home_shared: Whether other machines may share the home directory. If so, the state is in `directory` too.
    """

    def __init__(self, steps: InstallSteps, directory: Path, *, is_home_shared: bool) -> None:
        self._steps = steps
        self._directory = directory
        self._is_home_shared = is_home_shared
        self._default_directories = paths.base_directories()
        _fix_runtime_directory()
        self._state = directory / "state" if is_home_shared else Path(self._default_directories.state)
        self._xdg_config = Path(self._default_directories.config).parent
        self._template = str(self._xdg_config / "systemd/user" / _unit(""))
        self._worker_drop_ins = str(self._xdg_config / "systemd/user" / f"{_unit('worker')}.d")
        self.programs = directory / "programs"
        self.daemons = ServiceDaemons(is_system=False)

    def check(self, request: InstallRequest) -> None:
        """Raise the TaskdError that `install` would raise before its first change. The program need not exist yet.

        As a side effect, this enables lingering (see `_enable_lingering`): only trying shows whether it is permitted.
        """
        self._steps.check_systemd()
        cluster = str(request.settings.get("node.cluster", self.config().node.cluster))
        for state in (self._state, Path(self._default_directories.state)):
            check_cluster_name(state, cluster)
        key_path = self.key_path()
        if request.keys is not None:
            check_same_cluster(key_path, request.keys)
        if request.is_now and "scheduler" in request.roles:
            check_scheduler_key(key_path, request.keys, is_system=False)
        self._enable_lingering()
        self.daemons.check_unmasked(self._steps, request.roles)
        if not self._is_running():
            manual_state = Path(self._default_directories.state)
            if path_exists(manual_state / "scheduler") and "scheduler" not in (
                *request.roles,
                *enabled_roles(self._xdg_config),
            ):
                raise ConfigError(
                    f"{manual_state} contains scheduler state, but --role omits the scheduler: "
                    "use --role scheduler,worker"
                )
            takeover.check_idle(self._default_directories)

    def install(self, request: InstallRequest) -> None:
        """Write the unit, settings and key, and enable the roles at boot. With `is_now`, also start them.

        Daemons that the user started manually are taken over. Raises TaskdError.
        """
        self.check(request)
        steps = self._steps
        key_path = self.key_path()
        self._make_directory()
        if not self._is_running():
            self._take_over()
        text = user_unit_text(request.program, paths.host_name(), self._directory, self._state)
        has_changed = steps.write(self._template, text)
        steps.write(f"{self._worker_drop_ins}/{ORDER_FILE}", ORDER.format(scheduler=_unit("scheduler")))
        has_changed |= change_settings(steps, paths.config_file(), request.settings)
        if request.keys is not None:
            steps.report("store", f"the key of cluster {request.keys.current.fingerprint} in {key_path}")
            has_changed |= not steps.is_dry_run and store_key(key_path, request.keys)
        if not self._is_home_shared:
            link_command(steps, self.programs, user_command(), command_link_target(request.program))
        units = [_unit(role) for role in request.roles]
        steps.run("systemctl", "--user", "daemon-reload")
        steps.run("systemctl", "--user", "enable", "--quiet", *units)
        if request.is_now:
            startup_files = [
                Path(self._template),
                Path(paths.config_file()),
                key_path,
                upgrade_marker_file(request.program),
            ]
            self.daemons.start(steps, request.roles, startup_files, has_changed=has_changed)

    def clean_up(self, request: InstallRequest) -> None:
        """Remove what the install replaced."""
        remove_unused_installations(self._steps, self.programs, request.program[0])

    def remove(self, roles: Sequence[str], is_purge: bool) -> None:
        """Remove the service. State, settings and key remain unless `is_purge`. Raises StepFailed, ConfigError."""
        steps = self._steps
        steps.check_systemd()
        others = [role for role in enabled_roles(self._xdg_config) if role not in roles]
        if others and is_purge:
            raise ConfigError(
                f"cannot purge only one role, because the {others[0]} uses the same settings and key: "
                "use --role scheduler,worker"
            )
        if steps.read(self._template) is None:
            steps.report("keep", "nothing: this user has no service. For the system service, use sudo")
        else:
            units = [_unit(role) for role in STOP_ORDER if role in roles]
            steps.run_worker_stop("systemctl", "--user", "disable", "--now", "--quiet", *units)
        if others:
            return
        steps.remove(f"{self._worker_drop_ins}/{ORDER_FILE}")
        if steps.remove(self._template):
            steps.run("systemctl", "--user", "daemon-reload")
        if is_purge:
            self._purge(roles)
        else:
            steps.report("keep", f"{self._default_directories.config} and {self._state}; --purge removes them")
        remove_installations(steps, self.programs, user_command())

    def enabled_roles(self) -> list[str]:
        return enabled_roles(self._xdg_config)

    def config(self) -> settings.Config:
        """Load the service's settings, ignoring this shell's variables as the service does. Raises ConfigError."""
        environ = {name: value for name, value in os.environ.items() if not name.startswith("TASKD_")}
        return settings.load(None, environ)

    def key_path(self) -> Path:
        """Return the path from which the service reads the cluster key. Raises ConfigError."""
        return settings.key_path(self.config())

    def _purge(self, roles: Sequence[str]) -> None:
        """Delete the state of these roles, and the settings and secrets unless another role or machine uses them."""
        steps = self._steps
        takeover.stop_daemons(steps, self._default_directories)
        if "worker" in roles and path_is_symlink(self._state / "worker" / paths.TASK_ROOT_LINK_NAME):
            steps.remove(str(self._state.parent.with_name(paths.TASK_ROOT_NAME)))
        for role in roles:
            steps.remove(str(self._state / role))
        is_shared = self._is_home_shared or takeover.has_other_machines(self._default_directories)
        if is_shared or any(path_exists(self._state / role) for role in ROLES):
            steps.report("keep", f"{self._default_directories.config}: another machine or role may need the key")
        else:
            config = settings.load()
            secrets = (settings.key_path(config), settings.tokens_path(config), paths.secrets_directory())
            for path in (*secrets, paths.config_file(), self._state):
                steps.remove(str(path))

    def _make_directory(self) -> None:
        """Create the service's directory. Raises ConfigError if another user owns it, as can happen in /var/tmp."""
        if not self._steps.is_dry_run:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self._directory.lstat().st_uid != os.geteuid():
                raise ConfigError(f"{self._directory} belongs to another user: ask an administrator to remove it")

    def _enable_lingering(self) -> None:
        """Enable lingering, and wait until this user's systemd responds. Raises ConfigError.

        Without lingering, systemd stops the service when the user logs out.
        """
        user = pwd.getpwuid(os.geteuid()).pw_name
        if self._steps.is_dry_run:
            return
        if not path_exists(Path("/var/lib/systemd/linger", user)):
            self._steps.report("run", "loginctl enable-linger")
            if run_program("loginctl", "--no-ask-password", "enable-linger", user).returncode != 0:
                raise ConfigError(
                    f"systemd would stop the service when {user} logs out. "
                    f"Ask an administrator to run: sudo loginctl enable-linger {user}"
                )
        deadline = time.monotonic() + MANAGER_TIMEOUT_S
        while (process := run_program("systemctl", "--user", "show-environment")).returncode != 0:
            if time.monotonic() > deadline:
                raise ConfigError(f"the systemd user manager is not running for {user}: {process.stderr.strip()}")
            time.sleep(POLL_S)

    def _is_running(self) -> bool:
        return any(self.daemons.is_running(role) for role in ROLES)

    def _take_over(self) -> None:
        """Stop the manually started daemons, and move their state if the service keeps it elsewhere."""
        manual_state = Path(self._default_directories.state)
        takeover.stop_daemons(self._steps, self._default_directories)
        takeover.move_scheduler(self._steps, manual_state, self._state)
        takeover.move_worker_identity(self._steps, manual_state, self._state)


def enabled_roles(xdg_config: Path) -> list[str]:
    """Return the roles of a user's service on this machine. `xdg_config` is that user's ~/.config."""
    return [role for role in ROLES if path_is_symlink(xdg_config / "systemd/user/default.target.wants" / _unit(role))]


def _fix_runtime_directory() -> None:
    """Set XDG_RUNTIME_DIR so that systemctl finds this user's systemd. After `su`, it is missing or stale."""
    directory = os.environ.get("XDG_RUNTIME_DIR", "")
    if not os.path.isdir(directory) or os.stat(directory).st_uid != os.geteuid():
        os.environ["XDG_RUNTIME_DIR"] = f"/run/user/{os.geteuid()}"


def _unit(role: str) -> str:
    return user_unit(paths.host_name(), role)
