"""Helpers that trigger an error message, extract its suggested fix, and check that following it works."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.cluster import Cluster

LINE_S_MAX = 100  # A hanging command is killed with its processes before the test times out.
Bash = Callable[[str], tuple[int, str]]


class Case(NamedTuple):
    """`advice` is a regex for the output of `failing_command`. The match replaces ADVICE in `fixed_command`, which must
    succeed.
    """

    failing_command: str
    advice: str
    fixed_command: str


class Remedy(NamedTuple):
    """Like Case, but for a function that parses text. `values` has the expected result for each group of `advice`."""

    invalid_input: str
    advice: str
    fixed_input: str
    values: list[object]

    def inputs_after(self, message: str) -> list[str]:
        return [self.fixed_input.replace("ADVICE", advice) for advice in advice_in(message, self.advice)]


def advice_in(message: str, pattern: str) -> tuple[str, ...]:
    """Return each alternative that the message suggests: the pattern's groups, or the whole match if it has none."""
    found = re.search(pattern, message)
    assert found is not None, message
    return found.groups() or (found[0],)


def follow_advice(case: Case, bash: Bash) -> str:
    """Run the fixed command for each suggestion, assert that it succeeds, and return the combined output."""
    _, message = bash(case.failing_command)
    printed = ""
    for advice in advice_in(message, case.advice):
        code, output = bash(case.fixed_command.replace("ADVICE", advice))
        assert code == 0, output
        printed += output
    return printed


def assert_advice_fixes(case: Case, bash: Bash) -> None:
    """Follow the advice and also check that the message is gone, since a command can succeed despite a warning."""
    printed = follow_advice(case, bash)
    assert re.search(case.advice, printed) is None, printed


def bash_at(lab: Cluster, directory: Path, **more_variables: str) -> Bash:
    """A shell whose commands reach this cluster. $WORKER is the socket of its first worker."""
    return bash_in(
        directory,
        PATH=f"{lab.directory}/slurm:{_path()}",
        TASKD_SOCKET=str(lab.head.socket),
        WORKER=str(lab.daemons[1].socket),
        **more_variables,
    )


def bash_in(directory: Path, **more_variables: str) -> Bash:
    """Return a function that runs a shell command and returns its exit code and output. stderr is a terminal, as hints
    require.
    """
    variables = {**os.environ, "PATH": _path(), "NO_COLOR": "1", **more_variables}

    def run(line: str) -> tuple[int, str]:
        master_fd, slave_fd = os.openpty()
        with subprocess.Popen(
            ["timeout", str(LINE_S_MAX), "bash", "-c", line],
            cwd=directory,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=slave_fd,
        ) as process:
            os.close(slave_fd)
            output = b""
            with suppress(OSError):  # The terminal has no writers left.
                while part := os.read(master_fd, 65536):
                    output += part
            os.close(master_fd)
            output += process.communicate()[0]
        return process.returncode, output.decode(errors="replace").replace("\r", "\n")

    return run


def _path() -> str:
    return f"{Path(sys.executable).parent}:{os.environ['PATH']}"
