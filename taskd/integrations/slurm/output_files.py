"""The files of --output, --error and --input, with the patterns that sbatch(1) describes."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress

NO_ARRAY_INDEX = "4294967294"  # Slurm's value for %a outside of arrays.


def without_inherited_array(variables: Mapping[str, str]) -> Mapping[str, str]:
    """The variables of a running job, without SLURM_ARRAY_* unless the job is itself an entry of an array.

    A job inherits those variables if an entry has submitted it. They must not fill %A and %a in its file names.
    """
    if "TASKD_INDEX" in variables:
        return variables
    return {name: value for name, value in variables.items() if not name.startswith("SLURM_ARRAY_")}


def file_name(pattern: str, variables: Mapping[str, str]) -> str:
    """The name for a pattern such as `%x-%4a.out`, from the variables SLURM_* of a job or a task."""
    if "\\" in pattern:  # As in Slurm, a backslash turns off all replacements.
        return pattern.replace("\\", "")
    job = variables["SLURM_JOB_ID"]
    step = variables.get("SLURM_STEP_ID")
    replacements = {
        "%": "%",
        "A": variables.get("SLURM_ARRAY_JOB_ID", job),
        "a": variables.get("SLURM_ARRAY_TASK_ID", NO_ARRAY_INDEX),
        "J": job if step is None else f"{job}.{step}",
        "j": job,
        "N": variables.get("SLURMD_NODENAME", "%N"),
        "n": "0",
        "s": step or "batch",
        "t": variables.get("SLURM_PROCID", "0"),
        "u": variables.get("SLURM_JOB_USER", ""),
        "x": variables.get("SLURM_JOB_NAME", ""),
    }

    def replace(found: re.Match[str]) -> str:
        """The text for one placeholder, such as %j. A width, as in %4a, pads a number with zeros."""
        width, letter = found.groups()
        if not letter:  # Slurm drops the sign before a width that belongs to no letter.
            return width or "%"
        text = replacements[letter]
        if width and text.isdecimal():
            return text.zfill(min(int(width), 10))
        return text

    return re.sub(r"%([0-9]{0,9})([%AaJjNnstux]?)", replace, pattern)


class OutputFiles:
    """Opens each file once, because both streams and several tasks may share a file."""

    def __init__(self, *, appends: bool) -> None:
        self._flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | (0 if appends else os.O_TRUNC)
        self._opened: dict[str, int | None] = {}

    def open(self, path: str) -> int | None:
        """The descriptor for writing to a file, which is opened at its first use. Raises OSError.

        None means that the stream should not be redirected, because this machine lacks the submitter's directory.
        """
        if path not in self._opened:
            self._opened[path] = self._open(path)
        return self._opened[path]

    def _open(self, path: str) -> int | None:
        """Open an output file, and create its directory if necessary. Raises OSError.

        A job that cannot enter its submitter's directory runs in the task's private one. For such a job, a relative
        path or a failure gives None, and the output stays in the task's log.
        """
        lacks_directory = os.path.samefile(".", os.environ["TASKD_TASK_DIR"])
        if lacks_directory and not os.path.isabs(path):
            return None  # Nobody would look for the output in this directory.
        with suppress(OSError):
            os.mkdir(os.path.dirname(path))  # Such as logs/, without which Slurm would lose the output.
        try:
            return os.open(path, self._flags, 0o666)
        except OSError as error:
            if not lacks_directory:
                raise
            print(f"taskd: {path}: {error.strerror}; so the output is here", file=sys.stderr, flush=True)
            return None
