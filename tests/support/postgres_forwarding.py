"""Runs `taskd forward` as a subprocess."""

import signal
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import eventually


class Forwarding:
    """A running `taskd forward`, stopped at the end of a `with` block."""

    def __init__(self, url: str, socket: Path, *options: str, log: Path) -> None:
        command = [sys.executable, "-m", "taskd", "forward", url, "--socket", str(socket), *options]
        self._log = log
        with log.open("ab") as file:
            self.process = subprocess.Popen(command, stdout=file, stderr=file)

    def __enter__(self) -> Forwarding:
        return self

    def __exit__(self, *error: object) -> None:
        if self.process.poll() is None:
            self.stop()

    @property
    def output(self) -> str:
        """Everything printed so far."""
        return self._log.read_text()

    def wait_for(self, text: str) -> None:
        """Wait until the output contains `text`."""
        eventually(lambda: text in self.output or self.process.poll() is not None)
        assert text in self.output

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal the process, wait for it, and return its exit code."""
        self.process.send_signal(number)
        return self.process.wait(30)
