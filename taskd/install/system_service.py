"""Installs and removes the system service, which all users of a machine can share.

If the user who ran sudo already runs taskd, manually or as a user service, the system service takes over that user's
key, tasks and node IDs. `user_directories` are that user's directories, or None if there is nothing to take over. "The
package" is the Debian package, and "the template" is the unit file taskd@.service.
"""

import os
import pwd
from collections.abc import Sequence
from pathlib import Path

from taskd.config import settings
from taskd.errors import ConfigError
from taskd.install import takeover
from taskd.install.daemons import ServiceDaemons, upgrade_marker_file
from taskd.install.installations import (
    SYSTEM_COMMAND,
    SYSTEM_PROGRAMS,
    link_command,
    remove_installations,
    remove_unused_installations,
)
from taskd.install.installed import system_roles
from taskd.install.key_file import check_same_cluster, check_scheduler_key, store_key
from taskd.install.program_path import command_link_target
from taskd.install.request import InstallRequest
from taskd.install.settings_file import change_settings
from taskd.install.steps import InstallSteps
from taskd.install.unit_files import (
    CONFIG,
    DAEMON_STATE,
    KEY,
    NEEDRESTART,
    PROGRAM,
    ROLES,
    STATE,
    STOP_ORDER,
    USERS,
    ServiceFile,
    program_in_unit,
    service_files,
    settings_file,
    system_unit,
    user_unit,
)
from taskd.install.user_service import enabled_roles
from taskd.store.cluster_name import check_cluster_name
from taskd.transport.keyring import Keys, load_keys
from taskd.util.system import paths
from taskd.util.system.file_status import path_exists

GROUPS = ("taskd", "taskd-admin")  # The installing user is added to these.
_UNITS = "etc/systemd/system"
_VENDOR_UNITS = "usr/lib/systemd/system"
_TEMPLATE = f"{_UNITS}/taskd@.service"
_ROOT_IMPORTED_KEY = f"etc/taskd/{paths.KEY_NAME}"
_TASK_UNITS = ("taskd-tasks.socket", "taskd-tasks.service", "taskd.slice")
_CLUSTER_SETTINGS = ("node.cluster", "node.name", "network.listen", "network.join")


class SystemService:
    """The system service on one machine or in a disk image. `sudo_user` is the user who ran sudo, if any."""

    def __init__(self, steps: InstallSteps, sudo_user: pwd.struct_passwd | None = None) -> None:
        self._steps = steps
        self._sudo_user = sudo_user
        self.programs = SYSTEM_PROGRAMS
        self.daemons = ServiceDaemons(is_system=True)

    def check(self, request: InstallRequest) -> None:
        """Raise the TaskdError that `install` would raise before its first change. The program need not exist yet."""
        self._check_permitted()
        self.daemons.check_unmasked(self._steps, request.roles)
        user_directories = self._cluster_to_take_over(request)
        keys = self._select_keys(request, user_directories)
        if request.is_now and "scheduler" in request.roles:
            check_scheduler_key(self.key_path(), keys, is_system=True)
        user_roles = self._roles_of_user_service()
        if user_roles and user_directories is None:
            raise ConfigError(
                "cannot migrate your user service: root cannot find its key in ~/.config/taskd, or the system "
                "service already exists. To continue without its tasks, first run without sudo: "
                f"taskd uninstall --role {','.join(user_roles)}"
            )
        if missing := [role for role in user_roles if role not in request.roles]:
            raise ConfigError(
                f"your user service has the role {missing[0]}, which this installation would stop: "
                "use --role scheduler,worker"
            )
        if user_directories is not None:
            takeover.check_idle(user_directories)
            old, new = (Path(directories.state, "scheduler") for directories in (user_directories, paths.SYSTEM))
            if os.path.isdir(old) and os.path.isdir(new):
                raise ConfigError(f"both {old} and {new} have tasks: rename or remove the one that you do not want")
        self._check_cluster_name(request, user_directories)

    def install(self, request: InstallRequest) -> None:
        """Write the units, settings and key, and enable the roles at boot. With `is_now`, also start them.

        Takes over the sudo user's cluster, if there is one. Raises TaskdError.
        """
        self.check(request)
        steps = self._steps
        os.umask(0o022)  # sudo preserves the user's stricter umask, but the service must be able to read these files.
        user_directories = self._cluster_to_take_over(request)
        keys = self._select_keys(request, user_directories)
        is_root_imported_key = request.keys is None and user_directories is None and keys is not None

        self._disable_user_service()
        if user_directories is not None:
            takeover.stop_daemons(steps, user_directories)

        has_new_units = self._write_units(request.program)
        self._write_default_settings()
        self._create_users_and_directories()
        if user_directories is not None:
            self._take_over(user_directories, request.roles)

        has_changed = change_settings(steps, CONFIG, {**self._missing_settings(), **request.settings}) or has_new_units
        if keys is not None:
            steps.report("store", f"the key of cluster {keys.current.fingerprint} in {self.key_path()}")
            has_changed |= not steps.is_dry_run and store_key(self.key_path(), keys)
            if is_root_imported_key:
                steps.remove(_ROOT_IMPORTED_KEY)
        if self._sudo_user is not None:
            for group in GROUPS:
                steps.run("gpasswd", "--add", self._sudo_user.pw_name, group)
        link_command(steps, self.programs, SYSTEM_COMMAND, command_link_target(request.program))

        unit_links = self._enable_roles(request, has_new_units=has_new_units)
        if user_directories is not None and self._sudo_user is not None and not steps.is_image:
            takeover.delete_key(steps, self._sudo_user, self.key_path())
        if request.is_now and not steps.is_image:
            self._start_daemons(request, unit_links, has_new_units=has_new_units, has_changed=has_changed)

    def _disable_user_service(self) -> None:
        if user_roles := self._roles_of_user_service():  # After an interruption, a reboot must not restart it.
            units = [user_unit(paths.host_name(), role) for role in STOP_ORDER if role in user_roles]
            self._run_as_user("systemctl", "--user", "disable", "--now", "--quiet", *units)

    def _create_users_and_directories(self) -> None:
        steps = self._steps
        root = [f"--root={steps.root}"] if steps.is_image else []
        steps.run("systemd-sysusers", *root, "taskd.conf")
        steps.run("systemd-tmpfiles", *root, "--create", "taskd.conf")

    def _enable_roles(self, request: InstallRequest, *, has_new_units: bool) -> list[Path]:
        """Enable the roles at boot.

        With the Debian package, return the symlinks of the already enabled units: if one is newer than its daemon, the
        daemon needs a restart. Otherwise return an empty list.
        """
        steps = self._steps
        root = [f"--root={steps.root}"] if steps.is_image else []
        if not steps.is_image:
            steps.run("systemctl", "daemon-reload")
        if has_new_units and self._is_package_installed() and (enabled := self.enabled_roles()):
            # The template may have moved.
            steps.run("systemctl", *root, "reenable", "--quiet", *map(system_unit, enabled))
        links = list((steps.root / _UNITS).glob("*.wants/taskd@*.service")) if self._is_package_installed() else []
        units = [system_unit(role) for role in request.roles]
        steps.run("systemctl", *root, "enable", "--quiet", *units)
        return links

    def _start_daemons(
        self, request: InstallRequest, links: list[Path], *, has_new_units: bool, has_changed: bool
    ) -> None:
        """Start the daemons, and restart those that run with outdated units, settings, key or program."""
        steps = self._steps
        startup_files = [
            steps.root / _TEMPLATE,
            *links,
            steps.root / CONFIG,
            self.key_path(),
            upgrade_marker_file(request.program),
        ]
        if has_new_units:
            steps.run("systemctl", "try-restart", "--no-block", "taskd-forward@*.service")
        self.daemons.start(steps, request.roles, startup_files, has_changed=has_changed)

    def clean_up(self, request: InstallRequest) -> None:
        """Remove what the system service replaces: unused installations, and the sudo user's per-user service.

        Call this last, because this process may run from an old installation.
        """
        remove_unused_installations(self._steps, self.programs, request.program[0])
        if self._sudo_user is not None and os.path.isfile(
            takeover.user_template(takeover.default_directories(self._sudo_user))
        ):
            self._run_as_user(*request.program, "uninstall", "--role", ",".join(ROLES))

    def remove(self, roles: Sequence[str], is_purge: bool) -> None:
        """Remove the service. State, settings and key remain unless `is_purge`. Raises StepFailed, ConfigError."""
        self._check_permitted()
        steps = self._steps
        other_roles = [role for role in ROLES if role not in roles]
        in_use = [other for other in other_roles if other in self.enabled_roles() or self._is_active(other)]
        if in_use and is_purge:
            raise ConfigError(
                f"{system_unit(in_use[0])} is also installed or running, and uses the same settings and key: "
                "remove it first, "
                f"with `taskd uninstall --role {in_use[0]}`"
            )
        roles_with_state = [other for other in other_roles if path_exists(steps.root / DAEMON_STATE / other)]
        has_units = path_exists(steps.root / _TEMPLATE)
        if has_units or self._is_package_installed():
            self._disable(*(system_unit(role) for role in STOP_ORDER if role in roles))
        else:
            steps.report("keep", "nothing: the service is not installed")
        if in_use:
            steps.report("keep", f"the units, which {system_unit(in_use[0])} needs")
            return
        if has_units or self._is_package_installed():
            forwards = (steps.root / _UNITS).glob("*.wants/taskd-forward@*.service")
            self._disable(*_TASK_UNITS, "taskd_daemons.slice", *(path.name for path in forwards))
        self._remove_unit_files()
        if is_purge:
            self._purge(roles, roles_with_state)
        else:
            steps.report("keep", f"/{CONFIG} and /{DAEMON_STATE}; --purge removes them")
        remove_installations(steps, SYSTEM_PROGRAMS, SYSTEM_COMMAND)

    def _purge(self, roles: Sequence[str], other_roles_with_state: Sequence[str]) -> None:
        """Remove the state of these roles. Shared files are removed too, unless another role still has state."""
        steps = self._steps
        if other_roles_with_state:
            for role in roles:
                steps.remove(f"{DAEMON_STATE}/{role}")
            other = other_roles_with_state[0]
            steps.report("keep", f"/{DAEMON_STATE} and /{CONFIG}, with the state of a {other}: purge that role too")
        else:
            for path in (str(Path(CONFIG).parent), *STATE, "run/taskd"):
                steps.remove(path)
            steps.report("keep", f"the users {', '.join(USERS)}: they may still own files")

    def _remove_unit_files(self) -> None:
        """Remove the units and the files that were installed with them, except one that belongs to the package."""
        has_removed = False
        for file in service_files(["/usr/bin/taskd"], is_package=False):
            if file.path == NEEDRESTART and self._is_package_installed():
                continue
            if self._steps.remove(file.path):
                has_removed = True
        if has_removed and not self._steps.is_image:
            self._steps.run("systemctl", "daemon-reload")

    def enabled_roles(self) -> list[str]:
        return system_roles(self._steps.root)

    def config(self) -> settings.Config:
        """Load the installed service's settings. Raises ConfigError."""
        return settings.load(self._steps.root / CONFIG, {})

    def key_path(self) -> Path:
        """Return the path from which the service reads, or will read, the cluster key. Raises ConfigError."""
        is_default = not path_exists(self._steps.root / CONFIG) or self._missing_settings()
        path = Path("/", KEY) if is_default else settings.key_path(self.config())
        return self._steps.root / path.relative_to("/")

    def _check_permitted(self) -> None:
        if os.geteuid() != 0 and not self._steps.is_dry_run:
            raise ConfigError("installing the system service requires root; --dry-run shows what would be done")
        self._steps.check_systemd()

    # -- Taking over the sudo user's cluster ---------------------------------------------------------------------------

    def _cluster_to_take_over(self, request: InstallRequest) -> paths.BaseDirectories | None:
        """Return the sudo user's directories, if that user has a key and the service has never run."""
        if self._sudo_user is None or self.enabled_roles():
            return None
        directories = takeover.default_directories(self._sudo_user)
        if not os.access(Path(directories.config, paths.KEY_NAME), os.R_OK):  # On NFS, root may be unable to read it.
            return None
        directories = directories._replace(state=str(takeover.state_with_tasks(directories, self._sudo_user.pw_uid)))
        if os.path.exists(Path(directories.state, "scheduler")) and "scheduler" not in request.roles:
            raise ConfigError(
                f"{directories.state} contains scheduler state, but --role omits the scheduler: "
                "use --role scheduler,worker"
            )
        return directories

    def _roles_of_user_service(self) -> list[str]:
        """Return the enabled roles of the sudo user's service. Empty without a sudo user, or if unreadable."""
        if self._sudo_user is None:
            return []
        xdg_config = Path(takeover.default_directories(self._sudo_user).config).parent
        return enabled_roles(xdg_config) if os.access(xdg_config / "systemd/user", os.R_OK) else []

    def _run_as_user(self, *command: str) -> None:
        """Run a command as the sudo user, in a clean environment that can reach that user's systemd."""
        user = self._sudo_user
        assert user is not None
        variables = (f"HOME={user.pw_dir}", f"XDG_RUNTIME_DIR=/run/user/{user.pw_uid}", f"PATH={os.defpath}")
        self._steps.run("runuser", "--user", user.pw_name, "--", "env", "--ignore-environment", *variables, *command)

    def _select_keys(self, request: InstallRequest, user_directories: paths.BaseDirectories | None) -> Keys | None:
        """Return the key from the request, else the sudo user's, else one that root imported, else None.

        Raises ConfigError if this machine belongs to another cluster.
        """
        keys = request.keys
        if user_directories is not None:
            user_key_path = Path(user_directories.config, paths.KEY_NAME)
            if keys is not None:
                check_same_cluster(user_key_path, keys)
            keys = keys or load_keys(user_key_path)
        if keys is not None:
            check_same_cluster(self.key_path(), keys)
        elif (imported := self._root_imported_key_path()) is not None:
            keys = load_keys(imported)
        return keys

    def _root_imported_key_path(self) -> Path | None:
        """Return the key file that `sudo taskd key import` wrote into /etc/taskd before the service was installed.

        None if there is no such file, or if the service already has a key.
        """
        path = self._steps.root / _ROOT_IMPORTED_KEY
        if not os.access(path, os.R_OK) or os.path.exists(self.key_path()):
            return None
        return path

    def _take_over(self, user_directories: paths.BaseDirectories, roles: Sequence[str]) -> None:
        """Move the user's tasks and worker ID to the service, and copy the settings that identify the cluster.

        Tokens, secrets and other settings are only reported, for the user to migrate.
        """
        steps = self._steps
        owner = None if steps.is_dry_run else pwd.getpwnam("taskd")
        if "scheduler" in roles:
            takeover.move_scheduler(steps, Path(user_directories.state), Path(paths.SYSTEM.state), owner)
        if "worker" in roles:
            users = (self._sudo_user, owner) if self._sudo_user is not None and owner is not None else None
            takeover.move_worker_identity(steps, Path(user_directories.state), Path(paths.SYSTEM.state), users)
        for name in (settings.TOKENS_NAME, "secrets"):
            if path_exists(Path(user_directories.config, name)):
                steps.report("skip", f"{user_directories.config}/{name}: create these again for the service")
        path = Path(user_directories.config, paths.CONFIG_NAME)
        if path_exists(path):
            self._copy_cluster_settings(path)

    def _copy_cluster_settings(self, path: Path) -> None:
        """Copy the settings that identify the cluster from a user's file, and report the other settings in it."""
        steps = self._steps
        user_settings = settings.load(path, {})
        changed_keys = {key for keys in settings.changed_keys(settings.Config(), user_settings) for key in keys}
        values = {key: settings.get_setting(user_settings, key) for key in _CLUSTER_SETTINGS if key in changed_keys}
        change_settings(steps, CONFIG, values)
        if others := changed_keys - values.keys():
            steps.report("skip", f"{', '.join(sorted(others))} of {path}: if needed, copy them to /{CONFIG}")

    # -- Steps and checks ----------------------------------------------------------------------------------------------

    def _check_cluster_name(self, request: InstallRequest, user_directories: paths.BaseDirectories | None) -> None:
        """Raise ConfigError if the stored state belongs to a different cluster name than the service will use.

        That name comes from the request, else from the settings that are taken over, else from the service's settings.
        """
        defaults = settings.Config().node
        node = self.config().node if path_exists(self._steps.root / CONFIG) else defaults
        cluster = node.cluster
        if user_directories is not None and path_exists(config := Path(user_directories.config, paths.CONFIG_NAME)):
            taken_over = settings.load(config, {}).node.cluster
            if taken_over != defaults.cluster:
                cluster = taken_over
        cluster = str(request.settings.get("node.cluster", cluster))
        check_cluster_name(self._steps.root / (node.state_dir.lstrip("/") or DAEMON_STATE), cluster)
        if user_directories is not None:
            check_cluster_name(Path(user_directories.state), cluster)

    def _missing_settings(self) -> dict[str, str]:
        """Return the `node.key_file` setting if a hand-written settings file needs it, else an empty dict.

        By default the key is in the settings directory, which the service cannot write to. So unless a readable key is
        already there, the setting must point into the state directory.
        """
        config = self._steps.root / CONFIG
        key = config.with_name(paths.KEY_NAME)
        has_usable_key = path_exists(key) and not _is_private_to_root(key)
        if not path_exists(config) or has_usable_key:
            return {}
        return {} if settings.load(config, {}).node.key_file else {"node.key_file": f"/{KEY}"}

    def _write_units(self, program: Sequence[str]) -> bool:
        """Write the service's files, unless the Debian package provides them. Returns whether any changed."""
        steps = self._steps
        unit_files = service_files(program, is_package=False)
        if self._is_package_installed() and list(program) == [PROGRAM]:
            return self._use_package_units([file for file in unit_files if file.path != NEEDRESTART])
        if self._is_package_installed():
            steps.report("skip", f"the Debian package. To run the service from it, run this command with {PROGRAM}")
        written = [steps.write(file.path, file.text) for file in unit_files]
        return any(written)

    def _use_package_units(self, local_files: list[ServiceFile]) -> bool:
        """Switch to the Debian package's systemd units, by removing the overrides that another taskd left in /etc.

        Returns whether there was such an installation.
        """
        steps = self._steps
        is_overridden = program_in_unit(steps.read(_TEMPLATE) or "") not in ([], [PROGRAM])
        # Remove the template last, so that an interrupted command can be rerun.
        for file in sorted(local_files, key=lambda file: file.path == _TEMPLATE):
            if is_overridden:
                steps.remove(file.path)
            else:
                steps.report("keep", f"/{file.path}: it belongs to the system's package")
        return is_overridden

    def _write_default_settings(self) -> None:
        if path_exists(self._steps.root / CONFIG):
            self._steps.report("keep", f"/{CONFIG}: these are your settings")
        else:
            self._steps.write(CONFIG, settings_file().text)

    def _disable(self, *units: str) -> None:
        root = [f"--root={self._steps.root}"] if self._steps.is_image else ["--now"]
        self._steps.run_worker_stop("systemctl", *root, "disable", "--quiet", *units)

    def _is_active(self, role: str) -> bool:
        return not self._steps.is_image and self.daemons.is_running(role)

    def _is_package_installed(self) -> bool:
        return path_exists(self._steps.root / _VENDOR_UNITS / "taskd@.service")


def _is_private_to_root(path: Path) -> bool:
    status = path.stat()
    return status.st_uid == 0 and not status.st_mode & 0o044
