"""A Debian machine that boots real systemd under systemd-nspawn, from a cached debootstrap root.

Machines share the root through in-memory overlays. By default their only network interface is `lo`.
"""

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from taskd.install.deploy.machine_facts import PYTHON_VERSION
from taskd.worker.supervisor.process_tree import read_name
from tests.support.cache import cache_directory, cache_lock
from tests.support.conda import conda_skip_reason, install_conda_python
from tests.support.runner_harness import descendants

SUITE = "bookworm"
PACKAGES = "systemd,systemd-sysv,dbus"
PYTHON_PREFIX = Path("/usr/lib/python3-conda")
TOOLS = ("debootstrap", "systemd-nspawn", "nsenter")
# Real machines permit these system calls, and nspawn by default does not.
EXTRA_SYSCALLS = "@debug @pkey landlock_create_ruleset"
BOOTSTRAP_TIMEOUT_S = 900
BOOT_TIMEOUT_S = 120.0
POLL_S_MIN = 0.1
POLL_S_MAX = 1.0
COMMAND_TIMEOUT_S = 300.0  # One block of a guide may install on several machines.


def boot_skip_reason() -> str:
    """Return the reason why no machine can be booted here, or an empty string."""
    if os.geteuid() != 0:
        return "booting a machine requires root"
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        return f"missing {', '.join(missing)}: apt install debootstrap systemd-container"
    if not Path("/run").is_dir() or shutil.which("dpkg-deb") is None:
        return "dpkg-deb is missing"
    return conda_skip_reason()


def debian_root(packages: str = PACKAGES, suite: str = SUITE) -> Path | str:
    """Return the root of a fresh Debian with systemd, building it if necessary, or an error message.

    Unless `packages` include Debian's python3, /usr/bin/python3 has the same version as the Python that runs the tests.
    """
    root = cache_directory() / f"{suite}-{PYTHON_VERSION}-{packages.replace(',', '-')}"
    with cache_lock(root.name):
        return root if root.exists() else _bootstrap(root, packages, suite)


def _bootstrap(root: Path, packages: str, suite: str) -> Path | str:
    staging = root.with_name(f"{root.name}.{os.getpid()}")
    # Without Debian's keys, as on Ubuntu, debootstrap would only warn and install packages that it has not verified.
    command = ["debootstrap", "--force-check-gpg", "--variant=minbase", "--components=main,contrib"]
    command += [f"--include={packages}", suite, str(staging)]
    try:
        completed = subprocess.run(command, capture_output=True, text=True, timeout=BOOTSTRAP_TIMEOUT_S, check=False)
        if completed.returncode:
            return f"debootstrap failed: {(completed.stdout + completed.stderr)[-400:]}"
        if "python3" not in packages.split(","):
            _install_python(staging)
        staging.rename(root)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return root


def _install_python(root: Path) -> None:
    """Install conda-forge's build as the system Python, because Debian's is too old for taskd."""
    prefix = root / PYTHON_PREFIX.relative_to("/")
    with cache_lock("conda"):
        install_conda_python(PYTHON_VERSION, os.uname().machine, prefix, seen_as=PYTHON_PREFIX)
    for name in ("python3", f"python{PYTHON_VERSION}"):
        (root / "usr/bin" / name).unlink(missing_ok=True)  # Some packages, such as gdb, depend on Debian's.
        (root / "usr/bin" / name).symlink_to(PYTHON_PREFIX / "bin" / name)


def _current_cgroup() -> Path:
    """Return this process's cgroup in the unified hierarchy, wherever that is mounted."""
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    root = next(path for _, path, kind, *_ in mounts if kind == "cgroup2")
    return Path(root + Path("/proc/self/cgroup").read_text().partition("0::")[2].strip())


class Machine:
    """One booted machine."""

    def __init__(
        self, root: Path, shared: Path, name: str = "taskd-test", namespace: str = "", *, is_persistent: bool = False
    ) -> None:
        """Boot the machine.

        Args:
            shared: A directory to mount read-only at /mnt.
            namespace: The network namespace to join, in order to reach other machines.
            is_persistent: Write to `root` itself instead of an overlay. The root must not be shared.
        """
        self._log = shared.parent / f"{name}.log"
        network = f"--network-namespace-path=/run/netns/{namespace}" if namespace else "--private-network"
        # Each systemd needs a dedicated cgroup, or it would adopt the services of another machine.
        self._cgroup = _current_cgroup() / f"{name}-{secrets.token_hex(4)}"
        self._cgroup.mkdir()
        command = [
            "sh", "-c", f'echo $$ > {self._cgroup}/cgroup.procs && exec "$@"', "sh",
            "systemd-nspawn", "--quiet", "--boot", f"--directory={root}", network,
            "--volatile=no" if is_persistent else "--volatile=overlay",
            "--register=no", "--keep-unit", "--console=pipe", f"--machine={name}-{os.getpid()}",
            f"--bind-ro={shared}:/mnt", "--link-journal=no", f"--system-call-filter={EXTRA_SYSCALLS}",
        ]  # fmt: skip
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT,
                env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
            )  # fmt: skip
        try:
            self._init = self._find_init()
            self._wait_for_boot()
        except BaseException:
            self.kill()
            raise

    def run(self, command: str, check: bool = True) -> str:
        """Run a shell command and return its stdout. Stderr is omitted because its status messages depend on timing."""
        completed = self._shell(command)
        assert completed.returncode == 0 or not check, (
            f"{command}: {completed.returncode}\n{completed.stdout}{completed.stderr}"
        )
        return completed.stdout.strip()

    def fails(self, command: str) -> str:
        """Run a shell command that must fail, and return its stdout and stderr."""
        completed = self._shell(command)
        assert completed.returncode != 0, f"{command} did not fail\n{completed.stdout}{completed.stderr}"
        return (completed.stdout + completed.stderr).strip()

    def until(self, command: str, timeout_s: float = 60.0) -> str:
        """Poll until a command succeeds, and return its output."""
        started_at = time.monotonic()
        while True:
            completed = self._shell(command)
            if completed.returncode == 0:
                return completed.stdout.strip()
            waited_s = time.monotonic() - started_at
            assert waited_s < timeout_s, f"{command}: {completed.stdout}{completed.stderr}"
            time.sleep(min(POLL_S_MIN + waited_s / 10, POLL_S_MAX))  # Back off, to leave the CPU to other tests.

    @contextlib.contextmanager
    def slow_loopback(self, bytes_per_s: int) -> Iterator[None]:
        """Throttle the loopback interface, over which the machine's daemons communicate."""
        qdisc = ["nsenter", "-t", str(self._init), "-n", "tc", "qdisc"]
        rule = ["tbf", "rate", f"{bytes_per_s}bps", "burst", "128k", "latency", "500ms"]
        subprocess.run([*qdisc, "add", "dev", "lo", "root", *rule], check=True)
        try:
            yield
        finally:
            subprocess.run([*qdisc, "del", "dev", "lo", "root"], check=True)

    def power_off(self) -> None:
        """Shut down cleanly, and kill the machine if that takes too long."""
        if self._process.poll() is None:
            with open(os.devnull, "wb") as null:
                subprocess.run(
                    ["nsenter", "-t", str(self._init), "-a", "-r", "-w", "--", "systemctl", "poweroff"],
                    stdin=subprocess.DEVNULL, stdout=null, stderr=null, timeout=COMMAND_TIMEOUT_S, check=False,
                )  # fmt: skip
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(60)
        self.kill()

    def kill(self) -> None:
        """Kill all of the machine's processes and remove its cgroup."""
        if self._process.poll() is None:
            for pid in descendants(self._process.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        self._process.kill()
        self._process.wait(60)
        for group, _, _ in os.walk(self._cgroup, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(group)

    def inside(self, command: str) -> list[str]:
        """Return the argv that runs a shell command on this machine."""
        return ["nsenter", "-t", str(self._init), "-a", "-r", "-w", "--", "/bin/sh", "-c", command]

    def _shell(self, command: str) -> subprocess.CompletedProcess[str]:
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8", "SYSTEMD_PAGER": ""}
        return subprocess.run(
            self.inside(command), stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=COMMAND_TIMEOUT_S, env=environment, check=False,
        )  # fmt: skip

    def _find_init(self) -> int:
        """Wait for the machine's systemd and return its PID. A child named after nspawn briefly precedes it."""
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while time.monotonic() < deadline:
            assert self._process.poll() is None, f"systemd-nspawn exited:\n{self._log.read_text()}"
            for pid in descendants(self._process.pid):
                if read_name(pid) in ("systemd", "init"):
                    return pid
            time.sleep(0.02)
        raise AssertionError(f"systemd did not start:\n{self._log.read_text()}")

    def _wait_for_boot(self) -> None:
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while self._shell("systemctl is-system-running").stdout.strip() not in ("running", "degraded"):
            assert self._process.poll() is None, f"systemd-nspawn exited:\n{self._log.read_text()}"
            assert time.monotonic() < deadline, f"boot timed out:\n{self._log.read_text()}"
            time.sleep(0.05)
