"""Realistic jobs on a small cluster of the taskd that is installed for this Python.

`bench/compare.py` runs this file with other versions of taskd, so it uses only the CLI and the public client, and
imports nothing else from this repository. Run as a script, it reads job names and prints the duration of each.
"""

import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from taskd import Client

TASKD = str(Path(sys.executable).with_name("taskd"))
WORKERS = 2  # Each has one slot per CPU.
START_S_MAX = 60.0
HANDLER = "from taskd import task\n\n\n@task('noop')\ndef noop() -> int:\n    return 1\n"
# Each result is unique, because the file store deduplicates identical files.
SCRIPT = '#!/bin/sh\necho "$1 squared is $(($1 * $1)), says process $$" > "result-$1.txt"\n'


class Workloads:
    """The jobs. Each method returns when its job is complete, and checks the results."""

    def __init__(self, directory: Path, client: Client, environment: dict[str, str]) -> None:
        self.client = client
        self._directory = directory
        self.environment = environment
        self._runs = 0

    def noops_in_bulk(self) -> None:
        """5,000 calls of a handler that does nothing."""
        assert sum(self.client.map("noop", [{}] * 5000)) == 5000

    def single_noops(self) -> None:
        """100 sequential calls of a handler that does nothing."""
        for _ in range(100):
            assert self.client.submit("noop").result(timeout=30) == 1

    def one_command(self) -> None:
        """`taskd run -- true`, as typed in a shell."""
        self.shell(f"{TASKD} run -- true </dev/null")

    def one_submission(self) -> None:
        """`taskd submit -- true`, which mostly measures CLI startup. Does not wait for the task."""
        self.shell(f"{TASKD} submit -- true </dev/null")

    def much_output(self) -> None:
        """A command that prints 1 GB of metrics as fast as it can."""
        self.client.submit_command("yes 'step=1 loss=0.31 acc=0.9' | head -c 1000000000").result(timeout=120)

    def sweep(self, count: int = 300, script: str = SCRIPT) -> None:
        """A sweep of shell scripts that are already on the workers and return no files."""
        self.shell(f"seq {count} | {TASKD} submit -q --each-line - --wait -- $PWD/script.sh {{}}", script=script)

    def sweep_with_files(self, count: int = 300, script: str = SCRIPT) -> None:
        """A sweep that sends its script, and fetches one file per task."""
        options = "--each-line - --send script.sh --fetch 'result-*' --wait"
        self.shell(f"seq {count} | {TASKD} submit -q {options} -- ./script.sh {{}}", results=count, script=script)

    def sweep_with_xargs(self, count: int = 300, script: str = SCRIPT) -> None:
        """The sweep's scripts, run by xargs instead of taskd."""
        self.shell(f"seq {count} | xargs -P{os.cpu_count()} -n1 ./script.sh", results=count, script=script)

    def shell(self, line: str, results: int = 0, script: str = SCRIPT) -> None:
        """Run a shell command in a new directory that contains the script. It must create `results` files there."""
        self._runs += 1
        directory = self._directory / f"run-{self._runs}"
        directory.mkdir()
        (directory / "script.sh").write_text(script)
        (directory / "script.sh").chmod(0o755)
        completed = subprocess.run(
            ["sh", "-c", line], cwd=directory, env=self.environment, capture_output=True, check=False
        )
        assert completed.returncode == 0, completed.stderr
        assert len(os.listdir(directory)) > results


JOBS: dict[str, Callable[[Workloads], None]] = {
    "no-ops in bulk": Workloads.noops_in_bulk,
    "single no-ops": Workloads.single_noops,
    "taskd run": Workloads.one_command,
    "taskd submit": Workloads.one_submission,
    "1 GB of output": Workloads.much_output,
    "sweep": Workloads.sweep,
    "sweep with files": lambda workloads: workloads.sweep_with_files(100),
}


@contextmanager
def run_cluster(directory: Path, slots: int = 0) -> Iterator[Workloads]:
    """Run a scheduler and its workers on loopback, with their state in `directory`. `slots` is per worker."""
    (directory / "noops.py").write_text(HANDLER)
    api_socket = directory / "scheduler" / "taskd.sock"
    environment = {
        **os.environ,
        "TASKD_NETWORK_MDNS": "false",
        "TASKD_WORKER_TASK_USER": "self",
        "TASKD_WORKER_SLOTS": str(slots),
        "TASKD_WORKER_OUTPUT_BYTES_MAX": "100MiB",
        "TASKD_WORKER_HANDLERS": "noops",
        "TASKD_WORKER_HANDLER_PROCESSES": "2",
        "TASKD_WORKER_HANDLER_PATH": str(directory),
    }
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    with ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("wb"))

        def start(name: str, *options: str) -> None:
            path_options = ["--state-dir", str(directory / name), "--key-file", str(directory / "key")]
            command = [TASKD, "start", "--name", name, *path_options, *options]
            daemon = stack.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
            stack.callback(daemon.terminate)

        start("scheduler", "--role", "scheduler", "--listen", address)
        _wait_until(api_socket.exists)
        for number in range(WORKERS):
            start(f"worker{number}", "--role", "worker", "--join", address, "--listen", "127.0.0.1:0")
        client = stack.enter_context(Client(api_socket))
        _wait_until(lambda: len(client.nodes()) > WORKERS and bool(client.handlers()))
        yield Workloads(directory, client, {**environment, "TASKD_SOCKET": str(api_socket)})


def _wait_until(is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_S_MAX
    while not is_ready():
        assert time.monotonic() < deadline, "the cluster did not start"
        time.sleep(0.05)


def main() -> None:
    """Read job names from stdin, run each, and print its duration in seconds."""
    with tempfile.TemporaryDirectory(prefix="taskd-bench-") as directory, run_cluster(Path(directory)) as workloads:
        for line in sys.stdin:
            started_at = time.perf_counter()
            JOBS[line.strip()](workloads)
            print(time.perf_counter() - started_at, flush=True)


if __name__ == "__main__":
    main()
