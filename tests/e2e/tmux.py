"""A real terminal for tests: a dedicated tmux server with one shell."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import eventually

PROMPT = "local>"


class Tmux:
    def __init__(self, socket: Path) -> None:
        self._socket = socket

    def run(self, *args: str, env: Mapping[str, str] | None = None) -> str:
        return subprocess.check_output(["tmux", "-f", "/dev/null", "-S", self._socket, *args], env=env, text=True)

    @property
    def screen(self) -> str:
        return self.run("capture-pane", "-p", "-J")

    def press(self, *keys: str) -> None:
        self.run("send-keys", *keys)

    def type(self, line: str, expected: str = "") -> None:
        """Type a line and wait until the screen matches the regex `expected`."""
        self.press("-l", line)
        self.press("Enter")
        self.expect(expected)

    def expect(self, pattern: str) -> None:
        try:
            eventually(lambda: re.search(pattern, self.screen, re.MULTILINE))
        except AssertionError:
            raise AssertionError(f"the screen does not match {pattern!r}:\n{self.screen}") from None


@contextmanager
def tmux(directory: Path, variables: Mapping[str, str]) -> Iterator[Tmux]:
    """Open a 100x40 terminal whose shell has taskd on its PATH."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {**os.environ, "PATH": path, "LANG": "C.UTF-8", **variables}
    with tempfile.TemporaryDirectory(dir="/tmp") as socket_dir:
        terminal = Tmux(Path(socket_dir, "socket"))
        shell = ("env", f"PS1={PROMPT} ", f"PATH={env['PATH']}", "bash", "--norc")
        terminal.run("new-session", "-d", "-x", "100", "-y", "40", "-c", str(directory), *shell, env=env)
        try:
            terminal.expect(PROMPT)
            yield terminal
        finally:
            terminal.run("kill-server")
