"""Runs the CLI in a pseudo-terminal."""

import os
import pty
import subprocess
import sys

from tests.cli.conftest import ROOT


def run_in_terminal(*args: str, **env: str) -> str:
    """Run the CLI in an 80-column pseudo-terminal and return its output."""
    leader, follower = pty.openpty()
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TERM": "xterm", "COLUMNS": "80", **env}
    process = subprocess.Popen(
        [sys.executable, "-m", "taskd", *args], stdin=follower, stdout=follower, stderr=follower, env=environment
    )
    os.close(follower)
    output = b""
    while True:
        try:
            data = os.read(leader, 65536)
        except OSError:  # EIO: the other side is closed.
            break
        if not data:
            break
        output += data
    os.close(leader)
    process.wait()
    return output.decode()
