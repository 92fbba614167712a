"""One machine, and the steps shared by add, upgrade and remove.

A managed installation is a directory that we unpacked the running taskd into (program.py). A bundle is one that also
includes a Python (bundle.py). A preexisting installation is a taskd that was installed in any other way.
"""

import shlex
import sys
from collections.abc import Iterable, Sequence

from taskd.install.deploy.inventory import inventory_path
from taskd.install.deploy.machine_facts import Scope, collect_facts
from taskd.install.deploy.program import Program
from taskd.install.deploy.shell import STEP_TIMEOUT_S, MachineFailed, MachineShell
from taskd.install.installations import SYSTEM_PROGRAMS
from taskd.install.unit_files import system_unit, user_unit
from taskd.util.formats.sizes import format_size
from taskd.util.system.subprograms import taskd_command
from taskd.version import VERSION

SYSTEMD_MIN = 247
FREE_BYTES_MIN = 300 << 20  # in addition to the program: for its bytecode, and for a daemon to start
# In /var/tmp, another user could have planted a program under our name.
_CHECK_DIRECTORY_OWNER = """
mkdir -m 700 "$directory" 2>/dev/null
if [ -L "$directory" ] || [ ! -O "$directory" ]; then echo "$directory belongs to another user" >&2; exit 1; fi
"""
_UNORDERED = "--job-mode=ignore-dependencies"
_SESSION_PREFIX = 'export XDG_RUNTIME_DIR="${XDG_RUNTIME_DIR:-/run/user/$(id -u)}"; '


class ManagedMachine:
    """A machine that was reached and surveyed. The constructor and all steps can raise MachineFailed.

    Args:
        added_scope: The machine's scope in the inventory, if it is listed. The machine must still have that scope.

    Attributes:
        scope: The service that the machine has, or else the one that it would get.
        roles: The roles of its existing service.
        program: The command that starts taskd there; empty if there is none.
    """

    def __init__(self, shell: MachineShell, *, avoids_sudo: bool = False, added_scope: Scope | None = None) -> None:
        """Survey the machine, and determine its service scope and the command that starts taskd.

        An existing service keeps its scope. `added_scope` is the scope in our inventory, if any; a different reported
        scope raises MachineFailed.
        """
        self.shell = shell
        self.facts = facts = collect_facts(shell)
        self.roles = facts.roles.split()
        may_sudo = facts.sudo == "root" or (facts.sudo != "no" and not avoids_sudo)
        self.scope: Scope = added_scope or ("system" if may_sudo else "user")
        if self.roles and facts.scope:
            self.scope = facts.scope
        if added_scope not in (None, self.scope):
            raise MachineFailed(
                f"the machine is listed with the {added_scope} service, but reports the {self.scope} service. A task "
                'on the machine may have forged this report. If the change is intended, set "scope": '
                f'"{self.scope}" for the machine in {inventory_path()}'
            )
        if avoids_sudo and shell.destination and self.scope == "system":
            raise MachineFailed(
                "--no-sudo cannot be used: the ssh user is root, or the machine already has the system service"
            )
        try:
            self.program = shlex.split(facts.program) or ([] if shell.destination else taskd_command())
        except ValueError as error:
            raise MachineFailed(f"the command in the machine's systemd unit cannot be read: {error}") from None

    @property
    def label(self) -> str:
        """The name that the user specified for the machine."""
        return self.shell.destination or self.facts.host

    @property
    def node_name(self) -> str:
        return self.facts.name or self.facts.host

    @property
    def programs_directory(self) -> str:
        """The directory that holds the managed installations."""
        return str(SYSTEM_PROGRAMS) if self.scope == "system" else f"{self.facts.user_directory}/programs"

    @property
    def python(self) -> str:
        """The Python that would run a managed installation there; empty if there is none.

        The system service cannot use one in a home directory. This machine's user service uses the running Python.
        """
        if self.scope == "system":
            return self.facts.system_python
        if not self.shell.destination:
            return getattr(sys, "_base_executable", "")
        return self.facts.system_python or self.facts.user_python

    @property
    def free_bytes(self) -> int:
        return 1024 * (self.facts.system_free_kib if self.scope == "system" else self.facts.user_free_kib)

    @property
    def has_preexisting_installation(self) -> bool:
        """Whether its service runs an unmanaged taskd, such as the Debian package. That is never replaced."""
        return bool(self.facts.program) and not self.program[0].startswith(f"{self.programs_directory}/")

    def is_running_program(self, program: Program) -> bool:
        """Whether all its daemons are running from a managed installation of this program."""
        commands = {"scheduler": self.facts.scheduler_command, "worker": self.facts.worker_command}
        return all(f"{self.programs_directory}/{program.name}/" in commands[role] for role in self.roles)

    def check_installed(self) -> None:
        if not self.roles:
            raise MachineFailed(
                f"taskd is not installed on the machine: run `taskd node add {self.label}`, or `node remove`"
            )

    def check_compatible(self, program: Program) -> None:
        """Raise MachineFailed if the program cannot be installed as this machine's service."""
        facts = self.facts
        if facts.system != "Linux":
            raise MachineFailed(f"the machine runs {facts.system}, and taskd's daemon needs Linux")
        if facts.systemd < SYSTEMD_MIN:
            raise MachineFailed(f"the machine does not run systemd {SYSTEMD_MIN} or newer: start taskd there manually")
        if self.has_preexisting_installation:
            version = self.shell.run(f"{shlex.join(self.program)} --version").split()[-1]
            if version != VERSION:
                raise MachineFailed(
                    f"the machine has taskd {version} from a package or from pip: "
                    f"install {VERSION} there in the same way"
                )
        else:
            self.check_disk_space(program)

    def bundle_for(self, program: Program) -> str:
        """Return the architecture of the bundle (a Python plus wheels) that the machine needs, or "" if none.

        Raises MachineFailed.
        """
        return (
            ""
            if self.has_preexisting_installation or self._has_installation(program)
            else program.bundle_for(self.facts, self.python)
        )

    def check_disk_space(self, program: Program) -> None:
        """Raise MachineFailed if an installation of the program would not fit on the disk, or would not run."""
        if self._has_installation(program):
            return
        required_bytes = program.size_bytes(program.bundle_for(self.facts, self.python)) + FREE_BYTES_MIN
        if self.free_bytes < required_bytes:
            raise MachineFailed(
                f"the machine's disk is full: {self.programs_directory} needs {format_size(required_bytes >> 20 << 20)}"
            )

    # -- Steps ---------------------------------------------------------------------------------------------------------

    def executable_path(self, program: Program) -> str:
        """Return the path of the executable in the program's managed installation."""
        return f"{self.programs_directory}/{program.name}/taskd"

    def copy_program(self, program: Program) -> str:
        """Copy the program to the machine unless it is already there, and return the path of its executable."""
        if not self._has_installation(program):
            architecture = program.bundle_for(self.facts, self.python)
            script = program.unpack_script(self.programs_directory, self.python, is_bundle=bool(architecture))
            self.run(script, program.archive(architecture))
        return self.executable_path(program)

    def ensure_program(self, program: Program) -> list[str]:
        """Copy taskd to the machine unless it has a preexisting installation, and return the command that starts it."""
        return self.program if self.has_preexisting_installation else [self.copy_program(program)]

    def install(self, command: list[str], roles: Iterable[str], *options: str, stdin: str = "") -> None:
        """Run `taskd install` using the taskd that `command` starts."""
        self.program = command
        program_option = ["--program", command[0]] if len(command) == 1 else []
        self.taskd("install", "--role", ",".join(roles), *program_option, *options, stdin=stdin)

    def taskd(self, *arguments: str, stdin: str = "", timeout_s: float | None = STEP_TIMEOUT_S) -> str:
        """Run a taskd command as the service's owner, and return its output."""
        return self.run(f"exec {shlex.join([*self.program, *arguments])}", stdin.encode(), timeout_s)

    def systemctl(self, verb: str, roles: Sequence[str]) -> None:
        if roles:
            self.run(shlex.join(["systemctl", f"--{self.scope}", verb, *map(self._unit, roles)]))

    def restart_worker(self, wait_s: float, *, interrupts_calls: bool) -> None:
        """Restart the worker, and wait at most `wait_s` for that. A second signal interrupts its calls."""
        systemctl = f"systemctl --{self.scope}"
        unit = shlex.quote(self._unit("worker"))
        script = f"{systemctl} restart --no-block {unit} || exit"
        if interrupts_calls:
            main_pid = f"$({systemctl} show --value --property=MainPID {unit})"
            script = f"""old={main_pid}; {script}; sleep 0.5
                if [ "$old" != 0 ] && [ "$old" = "{main_pid}" ]; then kill -USR2 "$old" || true; fi"""
        self.run(f"{script}\ntimeout {wait_s:g} {systemctl} start {unit} || test $? = 124")

    def start_scheduler(self) -> None:
        """Start the scheduler, even if the worker is still stopping. systemd would otherwise wait for that."""
        self.run(shlex.join(["systemctl", f"--{self.scope}", "start", _UNORDERED, self._unit("scheduler")]))

    def last_log_lines(self) -> str:
        """Return the last warnings that its daemons logged, if they can be read."""
        units = [f"--unit={self._unit(role)}" for role in ("scheduler", "worker")]
        journal = ["journalctl", f"--{self.scope}", *units, "--quiet", "--output=cat", "--lines=20"]
        return self.run(f"{shlex.join(journal)} 2>/dev/null | grep -E 'warning|error|taskd:' | tail -n 2").strip()

    def run(self, script: str, stdin: bytes = b"", timeout_s: float | None = STEP_TIMEOUT_S) -> str:
        """Run a script as the owner of the service."""
        if self.scope == "user":
            return self.shell.run(_SESSION_PREFIX + script, stdin, timeout_s=timeout_s)
        return self.shell.run(script, stdin, with_sudo=self.facts.sudo != "root", timeout_s=timeout_s)

    def _has_installation(self, program: Program) -> bool:
        """Whether this build of taskd is installed on the machine and starts. An OS upgrade may remove its Python."""
        checks = f"{shlex.quote(self.executable_path(program))} --version >/dev/null 2>&1 && echo taskd-is-there; true"
        if self.scope == "user" and self.facts.is_home_shared:
            checks = f"directory={shlex.quote(self.facts.user_directory)}{_CHECK_DIRECTORY_OWNER}{checks}"
        return "taskd-is-there" in self.shell.run(checks)

    def _unit(self, role: str) -> str:
        return system_unit(role) if self.scope == "system" else user_unit(self.facts.host.partition(".")[0], role)
