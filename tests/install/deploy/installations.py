"""Installs, reconfigures, upgrades and removes the service on a booted machine, checking it after each step.

Invariant: after every step, either an ordinary user's `taskd run -- true` works, or the step reported what is missing.
anna administers lab1, and bert is her colleague. lab2 is the target of `node add`.
"""

import random
import re
import shutil
import sys

from taskd.version import VERSION
from tests.install.deploy.lab import Lab, run_in_login_shell
from tests.support.package import PROGRAM, patch_version, run_on_host

BOTH = "scheduler,worker"
ROLE_CHOICES = (BOTH, BOTH, "scheduler", "worker")
UV = "/mnt/uv --quiet --config-file /mnt/uv.toml"
_INTO_VENV = (
    "{uv} venv --allow-existing {path} && {uv} pip install --compile-bytecode --link-mode copy -p {path} ./taskd"
)
# For each distribution format: the path of taskd, and the command that installs or upgrades it.
SOURCES = {
    "uv tool": ("~/.local/share/uv/tools/taskd-cluster/bin/taskd", f"{UV} tool install --force --reinstall ./taskd"),
    "venv": ("~/venv/bin/taskd", _INTO_VENV.format(uv=UV, path="~/venv")),
    "venv of root": ("/opt/taskd/bin/taskd", _INTO_VENV.format(uv=f"sudo {UV}", path="/opt/taskd")),
    "executable": ("~/folder/taskd", "rm -rf folder && cp -r /mnt/folder ."),
    "package": ("/usr/bin/taskd", "sudo SYSTEMD_LOG_LEVEL=warning dpkg -i /mnt/*.deb"),
}
RUN_IN_PLACE = ("venv of root", "package")
# Lists every file that an installation writes, and the daemon processes.
_SNAPSHOT = """
find /etc /usr/local/bin /usr/local/lib/taskd/current /home/anna/.config /home/anna/.local/bin \
    /home/anna/.local/share/taskd/programs/current -path '*taskd*' \
    \\( -type l -printf '%p %l\\n' -o -type f -printf '%m %u ' -exec sha256sum {} \\; \\) 2>/dev/null | sort
grep taskd /etc/group
grep -lsz -e '^--rol[e]$' /proc/[0-9]*/cmdline
"""


class InstallationModel:
    """The installation steps, and a model of the resulting state of lab1."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._version = VERSION
        self._source_versions: dict[str, str] = {}
        self._source = ""  # the format from which the service was installed
        self._roles: set[str] = set()
        self._is_system = False
        self._has_lab2 = False
        self._has_kept_data = False  # Whether an uninstall kept the key and the tasks of this kind of service.
        lab[1].run("useradd --create-home --shell /bin/bash bert")

    def take_random_step(self, rng: random.Random) -> None:
        """Take a random step that is possible in the current state."""
        possible = ["install"]
        if self._roles:
            possible += ["install", "again", "again", "remove role", "upgrade", "uninstall"]
        if "scheduler" in self._roles:
            possible += ["node add"]
        if "package" in self._source_versions and not (self._roles and self._source == "package"):
            possible += ["remove package"]
        match rng.choice(possible):
            case "install":
                wants_system = rng.random() < 0.5
                is_system = self._is_system or (wants_system and not self._has_kept_data)
                self.install(rng.choice(list(SOURCES)), rng.choice(ROLE_CHOICES), is_system=is_system)
            case "again":
                self.reinstall()
            case "remove role":
                self.remove_role(rng.choice(sorted(self._roles)))
            case "upgrade":
                self.upgrade()
            case "uninstall":
                self.uninstall(is_purge=rng.random() < 0.5)
            case "node add":
                self.add_node()
            case "remove package":
                self.remove_unused_package()

    def install(self, source: str, roles: str, *, is_system: bool) -> None:
        line = f"{'sudo ' if is_system else ''}{self._provide(source)} install --now"
        output = self._run_as_anna(f"{line} --role {roles} || echo refused")
        if output.endswith("refused"):  # A service can only take over all roles of an earlier one together.
            assert f"use --role {BOTH}" in output
            roles = BOTH
            output = self._run_as_anna(f"{line} --role {roles}")
        for other in self._roles - set(roles.split(",")):
            assert f"the role {other} stays enabled" in output
        if is_system:
            self._lab[1].run("gpasswd -a bert taskd")
        self._roles |= set(roles.split(","))
        self._source = source
        self._is_system = is_system
        self._has_kept_data = False
        self._check_last_line(output)
        self._check()

    def reinstall(self) -> None:
        """Reinstall with the original taskd and with the installed command, and assert that nothing changes."""
        before = self._lab[1].run(_SNAPSHOT, check=False)
        for taskd in (SOURCES[self._source][0], self._installed_command()):
            output = self._run_as_anna(f"{self._sudo}{taskd} install --now --role {','.join(sorted(self._roles))}")
            self._check_last_line(output)
            assert self._lab[1].run(_SNAPSHOT, check=False) == before
        self._check()

    def remove_role(self, role: str) -> None:
        if self._roles == {role}:
            self.uninstall(is_purge=False)
            return
        output = self._run_as_anna(f"{self._sudo}{self._installed_command()} uninstall --role {role}")
        assert f"tasks need a {role} on another machine" in output
        self._roles.remove(role)
        self._check()

    def add_node(self) -> None:
        assert "lab2 ready" in self._run_as_anna(f"{SOURCES[self._source][0]} node add lab2")
        self._has_lab2 = True
        self._check()

    def upgrade(self) -> None:
        """Upgrade as the guide describes for the current distribution format."""
        self._version = f"{int(self._version[0]) + 1}{self._version[1:]}"
        taskd = self._provide(self._source)
        has_leader = "scheduler" in self._roles
        if self._source in RUN_IN_PLACE or not has_leader:
            output = self._run_as_anna(f"{self._sudo}{taskd} install --now --role {','.join(sorted(self._roles))}")
            self._check_last_line(output)
        if has_leader:
            self._run_as_anna(f"{taskd} node upgrade")
        self._check()

    def uninstall(self, *, is_purge: bool) -> None:
        if self._has_lab2:
            self._lab.anna(f"sudo taskd uninstall --role {BOTH} --purge", number=2)
            self._lab.anna("rm .config/taskd/machines.json")
        purge = " --purge" if is_purge else ""
        output = self._run_as_anna(f"{self._sudo}{self._installed_command()} uninstall --role {BOTH}{purge}")
        assert "lab1 no longer runs taskd as a service" in output
        self._lab[1].until("! grep -lsz '[t]askd' /proc/[0-9]*/cmdline | grep .")
        self._lab[1].fails("test -L /usr/local/bin/taskd || test -e /usr/local/lib/taskd")
        self._roles.clear()
        self._has_lab2 = False
        self._has_kept_data = not is_purge
        if is_purge:
            self._is_system = False

    def remove_unused_package(self) -> None:
        """Remove the Debian package. Even a purge must not affect a service that runs another installation."""
        if self._roles and self._is_system:
            assert "sudo taskd install" in self._run_as_anna("sudo dpkg --purge taskd-cluster")
            self._check()
            self._run_as_anna(f"sudo taskd install --now --role {','.join(sorted(self._roles))}")
        else:
            self._run_as_anna("sudo dpkg --remove taskd-cluster")
        del self._source_versions["package"]
        if self._roles:
            self._check()

    @property
    def _sudo(self) -> str:
        return "sudo " if self._is_system else ""

    @property
    def _can_run_tasks(self) -> bool:
        return "scheduler" in self._roles and ("worker" in self._roles or self._has_lab2)

    def _installed_command(self) -> str:
        if self._is_system:
            return "taskd"  # with the PATH of sudo
        return "/usr/bin/taskd" if self._source == "package" else "~/.local/share/taskd/programs/current"

    def _check_last_line(self, output: str) -> None:
        expected = "ready: lab1 " if self._can_run_tasks else "installed, but .*Next: .*taskd "
        assert re.match(expected, output.splitlines()[-1]), output

    def _check(self) -> None:
        lab = self._lab
        user = "bert" if self._is_system else "anna"
        if self._is_system:
            assert run_in_login_shell(lab, user, "taskd --version").split()[-1] == self._version
        if not self._can_run_tasks:
            return
        run_in_login_shell(lab, user, "timeout 60 taskd run -- true")
        if "worker" in self._roles:
            run_in_login_shell(lab, user, "timeout 60 taskd run --constraint node=lab1 --send .profile -- cat .profile")
        if self._has_lab2:
            lab.anna("timeout 60 taskd run --constraint node=lab2 -- true", number=2)
        for line in run_in_login_shell(lab, user, "taskd node list --json").splitlines():
            if '"name": "lab1"' in line and '"state": "up"' in line:
                assert f'"version": "{self._version}"' in line

    def _provide(self, source: str) -> str:
        """Put the current version of taskd on lab1 in the format `source`, and return its path."""
        path, line = SOURCES[source]
        if self._source_versions.get(source) == self._version:
            return path
        if source in ("executable", "package"):
            bundle_dir = self._lab.shared / "folder"
            shutil.rmtree(bundle_dir, ignore_errors=True)
            shutil.copytree(PROGRAM, bundle_dir, symlinks=True)
            patch_version(bundle_dir / "taskd", self._version)
            if source == "package":
                run_on_host(
                    sys.executable,
                    "packaging/deb.py",
                    "--program",
                    bundle_dir,
                    "--output",
                    bundle_dir.parent,
                    "--compression=none",
                )
        else:
            self._lab.anna("sudo rm -rf taskd && cp -r /mnt/taskd .")
            self._lab.anna(f"""sed -i 's/^VERSION = .*/VERSION = "{self._version}"/' taskd/taskd/version.py""")
        self._run_as_anna(line)
        self._source_versions[source] = self._version
        return path

    def _run_as_anna(self, line: str) -> str:
        """Run a command in anna's login shell and return its output. pytest shows the transcript if a step fails."""
        print(f"$ {line}", flush=True)
        output = run_in_login_shell(self._lab, "anna", line)
        print(output, flush=True)
        return output
