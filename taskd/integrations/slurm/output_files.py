"""Expands the sbatch(1) file name patterns of --output, --error and --input, and opens the output files."""

import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress

NO_ARRAY_INDEX = "4294967294"  # Slurm's value for %a outside of arrays.


def without_inherited_array(variables: Mapping[str, str]) -> Mapping[str, str]:
    """Return a job's environment for expanding output file names: without SLURM_ARRAY_* unless it is an array task.

    A job submitted by an array task inherits those variables, but they must not fill in %A and %a in its file names.
    """
    if "TASKD_INDEX" in variables:
        return variables
    return {name: value for name, value in variables.items() if not name.startswith("SLURM_ARRAY_")}


def expand_pattern(pattern: str, variables: Mapping[str, str]) -> str:
    """Expand a file name pattern such as `%x-%4a.out`, using the SLURM_* variables of a job or task."""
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
        """Expand one placeholder, such as %j. A width, as in %4a, zero-pads a number."""
        width, letter = found.groups()
        if not letter:  # Slurm drops the % before a width that is not followed by a letter.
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
        """Return a writable descriptor for the file, opening it on first use. Raises OSError.

        Returns None if the stream should not be redirected, because this machine does not have the submitter's
        directory.
        """
        if path not in self._opened:
            self._opened[path] = self._open(path)
        return self._opened[path]

    def _open(self, path: str) -> int | None:
        """Open an output file, creating its directory if necessary. Raises OSError.

        A job that cannot enter its submitter's directory runs in the task's scratch directory. In that case, a relative
        path or a failure returns None, and the output goes to the task's log.
        """
        is_in_scratch_directory = os.path.samefile(".", os.environ["TASKD_TASK_DIR"])
        if is_in_scratch_directory and not os.path.isabs(path):
            return None  # The user would not look for the output in this directory.
        with suppress(OSError):
            os.mkdir(os.path.dirname(path))  # For example logs/; Slurm would lose the output if it is missing.
        try:
            return os.open(path, self._flags, 0o666)
        except OSError as error:
            if not is_in_scratch_directory:
                raise
            print(f"taskd: {path}: {error.strerror}; writing the output here instead", file=sys.stderr, flush=True)
            return None
