"""Workers and commands in PID namespaces, so that all their processes can be killed together to simulate a lost
machine.

Requires root. Run as a program, this module is taskd as tests/support/forked.py starts it.
"""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support import forked
from tests.support.cluster import LOOPBACK, Cluster, free_port
from tests.support.package import ROOT
from tests.support.runner_harness import descendants
from tests.support.timing import scaled_time

SETTINGS = LOOPBACK | {
    **scaled_time(1 / 30),
    "TASKD_NETWORK_MDNS": "false",
    "TASKD_NETWORK_PEER_TIMEOUT_S": "30",  # A busy machine must not look like a lost one.
    "TASKD_SCHEDULER_LONG_TASK_GRACE_S": "5",
}


class ProcessNamespace:
    """A command running in separate PID and mount namespaces."""

    def __init__(self, command: list[str], directory: Path, variables: dict[str, str], log: Path) -> None:
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                ["unshare", "--pid", "--mount-proc", "--kill-child", *command],
                cwd=directory,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def kill_all(self, signal_number: signal.Signals = signal.SIGKILL) -> None:
        """Signal all processes in the namespace and wait for them to exit."""
        if self.process.poll() is None:
            for pid in descendants(self.process.pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal_number)
        self.process.wait(120)


class IsolatedWorkers:
    """A scheduler on loopback whose workers each have a private disk, mounted at the same path."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self._address = f"127.0.0.1:{free_port()}"
        # A short path, because PyTorch binds Unix sockets in the TMPDIR of its task, which is on this disk.
        self._disk = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        cluster = Cluster(directory)
        cleanup.callback(cluster.close)
        self.head = cluster.add("head", "scheduler", "--listen", self._address, env=SETTINGS).start()

    def boot(self, name: str, state: str = "taskd") -> ProcessNamespace:
        """Start a worker. `state` is the name of the state directory on its disk."""
        command = [
            "bash", "-c", 'mount -t tmpfs -o mode=755 disk "$0" && HOME="$0" "$@"; exit', str(self._disk),
            sys.executable, "-m", __name__, "start", "--role", "worker", "--name", name, "--join", self._address,
            "--state-dir", str(self._disk / state), "--key-file", str(self.head.key),
        ]  # fmt: skip
        machine = ProcessNamespace(command, ROOT, SETTINGS, self._directory / f"{name}.log")
        self._cleanup.callback(machine.kill_all)
        return machine

    def boot_rootless(self, name: str) -> ProcessNamespace:
        """Start a worker as `nobody`, with hostname `name` and the default directories in a private home.

        It keeps CAP_DAC_READ_SEARCH, because the interpreter or the checkout may be in a private home directory.
        """
        script = (
            'hostname "$1" && mount -t tmpfs -o mode=755,uid=65534 disk "$0" && install -o nobody -m 600 "$2" "$0/key" '
            '&& shift 2 && env -u XDG_STATE_HOME -u XDG_RUNTIME_DIR HOME="$0" '
            "setpriv --reuid nobody --regid nogroup --clear-groups "
            '--inh-caps +dac_read_search --ambient-caps +dac_read_search "$@"; exit'
        )
        command = [
            "unshare", "--uts", "bash", "-c", script, str(self._disk), name, str(self.head.key),
            sys.executable, "-m", "taskd", "start", "--role", "worker", "--join", self._address,
            "--key-file", str(self._disk / "key"),
        ]  # fmt: skip
        machine = ProcessNamespace(command, ROOT, SETTINGS, self._directory / f"{name}.log")
        self._cleanup.callback(machine.kill_all)
        return machine


if __name__ == "__main__":
    forked._run(sys.argv[1:], dict(os.environ), Path("/dev/stderr"), "/", namespace=None)
