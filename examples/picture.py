"""Renders docs/run.svg for the manual: a terminal session of real commands on a two-node cluster."""

import os
import pty
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from rich.console import Console
from rich.text import Text

COLUMNS = 80
PICTURE = Path(__file__).parent.parent / "docs" / "run.svg"
SETUP_COMMANDS = (
    """submit -q --name sim-17 --wait -- python3 -c 'raise ValueError("negative step")'""",
    "submit -q --name render -- sleep 60",
)
SHOWN_COMMANDS = (
    "run --constraint name=lab2 -- sh -c 'seq 1000 | paste -sd+ | bc'",
    "status",
    "submit --cpus 100 -- ./huge",
    "explain last",
)


def main() -> None:
    """Start two nodes, run the commands, and render their output."""
    with tempfile.TemporaryDirectory() as directory:
        nodes = [start_node(Path(directory), "lab1", "scheduler,worker"), start_node(Path(directory), "lab2", "worker")]
        os.environ["TASKD_SOCKET"] = f"{directory}/lab1/taskd.sock"
        try:
            draw()
        finally:
            for node in nodes:
                node.terminate()
                node.wait()


def start_node(directory: Path, name: str, roles: str) -> subprocess.Popen[bytes]:
    """Start a node of a private, loopback-only cluster."""
    command = [
        sys.executable, "-m", "taskd", "start", "--role", roles, "--name", name, "--state-dir", str(directory / name),
        "--key-file", str(directory / "key"), "--cluster", "picture", "--listen", "127.0.0.1:17799",
        "--join", "127.0.0.1:17799",
    ]  # fmt: skip
    settings = {"TASKD_WORKER_LABELS": f"name={name}", "TASKD_WORKER_MEMORY": "16GiB", "TASKD_NETWORK_MDNS": "off"}
    process = subprocess.Popen(command, env={**os.environ, **settings}, stderr=subprocess.DEVNULL)
    while not (directory / name / "taskd.sock").exists():
        time.sleep(0.1)
    return process


def draw() -> None:
    """Run the commands and write the picture."""
    while (
        subprocess.run([sys.executable, "-m", "taskd", "nodes"], capture_output=True, check=False).stdout.count(b" up ")
        < 2
    ):
        time.sleep(0.2)
    for line in SETUP_COMMANDS:
        subprocess.run([sys.executable, "-m", "taskd", *shlex.split(line)], capture_output=True, check=False)
    with open(os.devnull, "w") as devnull:
        console = Console(record=True, width=COLUMNS, file=devnull, force_terminal=True)
        for line in SHOWN_COMMANDS:
            console.print(Text.assemble(("$ ", "green"), (f"taskd {line}", "bold")))
            console.print(Text.from_ansi(run_in_terminal(shlex.split(line)).rstrip()))
            console.print()
        PICTURE.write_text(console.export_svg(title="taskd"))


def run_in_terminal(arguments: list[str]) -> str:
    """Run a taskd command on a pty and return its output."""
    master, slave = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "taskd", *arguments], stdin=slave, stdout=slave, stderr=slave,
        env={**os.environ, "COLUMNS": str(COLUMNS), "TERM": "xterm"},
    )  # fmt: skip
    os.close(slave)
    output = b""
    while True:
        try:
            data = os.read(master, 65536)
        except OSError:  # The command exited.
            break
        output += data
    process.wait()
    return output.decode().replace("\r\n", "\n")


if __name__ == "__main__":
    main()
