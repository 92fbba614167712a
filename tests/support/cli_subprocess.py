"""Runs a taskd command line in a subprocess."""

import shlex
import subprocess
import sys


def taskd(line: str, *extra_args: str, code: int = 0, stdin: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "taskd", *shlex.split(line), *extra_args]
    completed = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=100, check=False)
    assert completed.returncode == code, completed.stderr
    return completed
