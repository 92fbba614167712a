"""A lab of booted Debian machines with sshd and no external network. Their disks persist across reboots.

The user anna works on lab1 and logs in to the others with an SSH key.
"""

import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from taskd.install.deploy.program import Program
from tests.support.lan import Lan, lan
from tests.support.machine import Machine, debian_root
from tests.support.package import PROGRAM
from tests.support.package_index import write_files

PACKAGES = "systemd,systemd-sysv,dbus,openssh-server,sudo,libpam-systemd,polkitd,curl"
MACHINE_COUNT = 5
IN_OTHER_SUBNET = (4, 5)
WITHOUT_SUDO = (5,)
TOOLS = "/home/anna/tools"


def address(number: int) -> str:
    return f"10.99.{int(number in IN_OTHER_SUBNET)}.{number}"


class Lab:
    """The booted machines, indexed by number: `lab[2]` is lab2."""

    def __init__(self, directory: Path, network: Lan) -> None:
        self.directory = directory
        self.network = network
        self.shared = directory / "shared"
        self.program = Program()
        self._machines: dict[int, Machine] = {}

    def __getitem__(self, number: int) -> Machine:
        return self._machines[number]

    def boot(self, number: int) -> None:
        root = self.directory / f"lab{number}/root"
        machine = Machine(root, self.shared, f"lab{number}", self.network.host(number), is_persistent=True)
        self._machines[number] = machine
        machine.until("systemctl is-active ssh")

    def power_off(self, number: int) -> None:
        self._machines.pop(number).power_off()

    def kill_all(self) -> None:
        for machine in self._machines.values():
            machine.kill()

    def anna(self, line: str, *, number: int = 1) -> str:
        """Run a shell command as anna, assert that it succeeds, and return its stdout and stderr."""
        return self[number].run(as_anna(line))

    def anna_fails(self, line: str, *, number: int = 1) -> str:
        return self[number].fails(as_anna(line))

    def anna_until(self, line: str, timeout_s: float = 60.0) -> str:
        return self[1].until(as_anna(line), timeout_s)

    def install_tool(self, name: str, edit: str = "true") -> None:
        """Install a new taskd for anna on lab1. `edit` is a shell command that modifies its package."""
        (self.shared / "taskd.tar.gz").write_bytes(self.program.archive())
        (self.shared / "unpack.sh").write_text(self.program.unpack_script(f"{TOOLS}/{name}", "/usr/bin/python3"))
        installation = f"{TOOLS}/{name}/{self.program.name}"
        self.anna(f"sh /mnt/unpack.sh < /mnt/taskd.tar.gz && cd {installation}/lib/*/site-packages/taskd && {edit}")
        self.anna(f"mkdir -p .local/bin && ln -sf {installation}/taskd .local/bin/taskd")


def as_anna(line: str) -> str:
    environment = "HOME=/home/anna XDG_RUNTIME_DIR=/run/user/1000 PATH=/home/anna/.local/bin:/usr/local/bin:/usr/bin"
    as_user = "setpriv --reuid anna --regid anna --init-groups"
    return f"cd /home/anna && {as_user} env {environment} sh -c {shlex.quote(line)} 2>&1"


def run_in_login_shell(lab: Lab, user: str, *lines: str) -> str:
    """Run commands in a new login shell on lab1 and return their output. Each must succeed."""
    script = "\n".join(["set -e", "export XDG_RUNTIME_DIR=/run/user/$(id -u)", *lines])
    return lab[1].run(f"runuser --login {user} --command {shlex.quote(script)} 2>&1")


def share_checkout(lab: Lab) -> None:
    """Share this checkout with the machines as /mnt/taskd."""
    root = Path(__file__).parents[3]
    names = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=root, text=True)
    files = filter(Path.is_file, (root / name for name in names.splitlines()))
    write_files(lab.shared / "taskd", {str(file.relative_to(root)): file.read_bytes() for file in files})


def wait_until_up(lab: Lab, nodes: int) -> None:
    lab.anna_until(f"""test "$(taskd node list --json | grep -c '"state": "up"')" = {nodes}""")


def start_long_commands(lab: Lab, names: list[str]) -> list[str]:
    """Start a task on each named machine that runs until `finish_long_commands`, and return the IDs."""
    waiting = "until [ -e /var/lib/released ]; do sleep 0.2; done"
    ids = [lab.anna(f"taskd submit --constraint node={name} --shell '{waiting}'") for name in names]
    for task_id in ids:
        lab.anna_until(f"""taskd show {task_id} --json | grep -q '"state": "running"'""")
    return ids


def finish_long_commands(lab: Lab, numbers: list[int], ids: list[str]) -> None:
    for number in numbers:
        lab[number].run("touch /var/lib/released")
    lab.anna(f"taskd wait --timeout 1m {' '.join(ids)}")
    for number in numbers:
        lab[number].run("rm /var/lib/released")
    for task_id in ids:
        assert [it["outcome"] for it in json.loads(lab.anna(f"taskd show {task_id} --json"))["attempts"]] == ["ok"]


@contextmanager
def booted_lab(roots: Sequence[Path], directory: Path) -> Iterator[Lab]:
    """Boot one machine per root file system in `roots` (usually MACHINE_COUNT of them), none with taskd installed."""
    with ExitStack() as stack:
        network = stack.enter_context(lan(len(roots)))
        if len(roots) == MACHINE_COUNT:
            network.route(IN_OTHER_SUBNET)
        lab = Lab(directory, network)
        lab.shared.mkdir()
        for number, base in enumerate(roots, 1):
            stack.enter_context(_overlay_root(base, directory / f"lab{number}"))
        stack.callback(lab.kill_all)
        for number in range(1, len(roots) + 1):
            _configure(directory / f"lab{number}/root", number)
            lab.boot(number)
            lab[number].run("useradd --create-home --shell /bin/bash --password '*' anna")
        lab.anna("mkdir -m 700 .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
        key = lab.anna("cat .ssh/id_ed25519.pub")
        for number in range(2, len(roots) + 1):
            lab.anna(f"mkdir -m 700 .ssh && echo {key} > .ssh/authorized_keys", number=number)
            lab.anna(f"printf 'Host lab{number}\\n HostName {address(number)}\\n' >> .ssh/config")
            lab.anna(f"ssh-keyscan -t ed25519 {address(number)} >> .ssh/known_hosts")
        lab[1].run("loginctl enable-linger anna")  # She has no session, because the tests do not log in.
        yield lab


@contextmanager
def lab_with_executable(directory: Path) -> Iterator[Lab]:
    """Boot two machines without taskd, with the standalone executable shared at /mnt/folder."""
    base = debian_root(PACKAGES)
    if isinstance(base, str):
        pytest.skip(base)
    with booted_lab([base] * 2, directory) as lab:
        shutil.copytree(PROGRAM, lab.shared / "folder", symlinks=True)
        yield lab
    shutil.rmtree(lab.shared)


@contextmanager
def _overlay_root(base: Path, directory: Path) -> Iterator[None]:
    for name in ("root", "upper", "work"):
        (directory / name).mkdir(parents=True)
    options = f"lowerdir={base},upperdir={directory}/upper,workdir={directory}/work"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", options, directory / "root"], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory / "root"], check=True)
        subprocess.run(["rm", "-rf", directory / "upper"], check=True)


def _configure(root: Path, number: int) -> None:
    (root / "etc/hostname").write_text(f"lab{number}\n")
    (root / "etc/machine-id").write_text(f"{number:032x}\n")
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 lab{number}\n")
    (root / "etc/resolv.conf").write_text("")
    if number not in WITHOUT_SUDO:
        (root / "etc/sudoers.d/anna").write_text("anna ALL=(ALL) NOPASSWD: ALL\n")
