"""Runs the commands of a Markdown page in terminals and compares their output with the page."""

import contextlib
import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import termios
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.markdown import fences

TIMEOUT_S = 60.0
ANYTHING = "…"  # On a page, matches any text within a line. On a line by itself, matches any number of lines.

# Text that varies between runs, and the placeholder that replaces it in both page and output.
WILDCARDS = {
    r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b": "ID",
    r"\b([0-9a-f]{8}|[0-9a-f]{16}|\d{14,})\b": "ID",
    r"\blab\d\b": "HOST",
    r"\b\d\d:\d\d:\d\d\b": "CLOCK",
    r"\b[\d.]+/s\b": "",  # A rate is printed only after a second.
    r"\b(\d+m)?[\d.]+m?s\b": "TIME",
    r"\b[\d.]+(B|KiB|MiB)\b": "SIZE",
    r"([█░]+ )?\b\d+%": "LOAD",
    r"\S+/cluster\.key": "KEY_FILE",
}


@dataclass
class Step:
    """A command from a page. `shown` is None if the page does not show its output."""

    command: str
    machine: str
    shown: list[str] | None = field(default_factory=list)


def steps_of(page: str, machine: str = "lab1") -> list[Step]:
    """Return the commands of all `sh` and `console` blocks. They run on `machine` unless a comment says `# on lab2`.

    A `console` block without a prompt continues the output of the last command with `--wait`. Scripts (starting with
    `#!`) and blocks marked "not typed" are skipped. If the marker's reason starts with a command in backticks, only
    lines that start with that command are skipped.
    """
    steps: list[Step] = []
    for language, block, skip_reason in fences(page):
        skipped_command = skip_reason.split("`")[1] if skip_reason.startswith("`") else ""
        if language not in ("sh", "console") or block.startswith("#!") or (skip_reason and not skipped_command):
            continue
        shown: list[str] | None = None
        if language == "console" and not block.startswith("$ "):
            shown = next(step.shown for step in reversed(steps) if "--wait" in step.command)
        for line in re.sub(r"\\\n\s*", "", block).splitlines():
            if language == "sh" or line.startswith("$ "):
                command, _, comment = line.removeprefix("$ ").partition("  # ")
                machine_match = re.match(r"on (lab\d)", comment)
                shown = [] if language == "console" else None
                if command and not (skipped_command and command.startswith(skipped_command)):
                    steps.append(Step(command.strip(), machine_match[1] if machine_match else machine, shown))
            else:
                assert shown is not None
                shown.append(line)
    return steps


def with_replacements(page: str, changes: Mapping[str, str]) -> str:
    """Return the page with the replacements applied. Each one must match."""
    for old, new in changes.items():
        assert old in page, old
        page = page.replace(old, new)
    return page


def _normalize(line: str) -> str:
    for pattern, word in WILDCARDS.items():
        line = re.sub(pattern, word, line)
    return " ".join(line.split())


def screen_matches(screen: str, shown: list[str]) -> bool:
    """Whether the screen consists of these lines, ignoring wildcards, whitespace and blank lines."""
    pattern = ""
    for line in filter(None, map(_normalize, shown)):
        if line == ANYTHING:
            pattern += r"(.*\n)*"
        else:
            pattern += ".*".join(map(re.escape, line.split(ANYTHING))) + r"\n"
    lines = filter(None, map(_normalize, screen.splitlines()))
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in lines)) is not None


class Terminal:
    """A shell command running in its own pseudo-terminal."""

    def __init__(self, command: str, directory: Path, env: Mapping[str, str]) -> None:
        self._command = command
        self._output = b""
        self._master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("4H", 50, 160, 0, 0))
        self.process = subprocess.Popen(
            ["bash", "-c", command],
            cwd=directory,
            env=env,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            start_new_session=True,
        )
        os.close(slave)

    @property
    def screen(self) -> str:
        """The visible text: no colors, and only the final state of overwritten lines."""
        text = re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", self._output.decode(errors="replace"))
        return "\n".join(line.rpartition("\r")[2] for line in text.split("\r\n"))

    def read_until(self, is_done: Callable[[str], bool] = lambda _: False, timeout_s: float = TIMEOUT_S) -> None:
        """Read until `is_done(screen)` is true or the command closes its terminal."""
        deadline = time.monotonic() + timeout_s
        while not is_done(self.screen):
            is_readable, _, _ = select.select([self._master], [], [], max(deadline - time.monotonic(), 0))
            assert is_readable, f"`{self._command}` timed out after printing:\n{self.screen}"
            try:
                self._output += os.read(self._master, 1 << 16)
            except OSError:  # Linux reports a closed terminal as an error.
                return

    def clear(self) -> None:
        self._output = b""

    def type(self, line: str) -> None:
        os.write(self._master, f"{line}\n".encode())

    def stop(self, signal_number: int = signal.SIGINT) -> int:
        """Send a signal if the command is still running, and return its exit code."""
        self.process.send_signal(signal_number)
        try:
            return self.process.wait(TIMEOUT_S)
        finally:
            self.process.kill()
            with contextlib.suppress(OSError):
                os.close(self._master)
            self._master = -1
