"""Waits for a port that `taskd run --port` forwards."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.replicas import Replicas


def taskd(lab: Replicas, verb: str, *argv: str) -> list[str]:
    return [sys.executable, "-m", "taskd", verb, "--socket", str(lab.schedulers[1].socket), *argv]


@contextmanager
def forwarded(lab: Replicas, directory: Path, *command: str) -> Iterator[str]:
    """Run a command with --port and yield the forwarded local URL."""
    argv = taskd(lab, "run", "--port", "--", *command)
    with subprocess.Popen(argv, cwd=directory, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield next(found[0] for line in process.stderr if (found := re.search(r"http://\S+/(?= forwards)", line)))
        finally:
            process.terminate()
