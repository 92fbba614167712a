"""Writes the launcher scripts for the Slurm commands."""

import os
import shlex

from taskd.util.system import subprograms

COMMANDS = ("sbatch", "srun", "squeue", "sacct", "scancel", "scontrol", "sinfo")


def write_commands(directory: str) -> None:
    """Create the directory and write a launcher for each of COMMANDS into it. Raises OSError."""
    os.makedirs(directory, exist_ok=True)
    for name in COMMANDS:
        with open(os.path.join(directory, name), "w") as file:
            # Use bash, because other shells drop exported functions such as `module`. With -p, $BASH_ENV is not read.
            file.write(f'#!/bin/bash -p\nexec {shlex.join(subprograms.command("slurm", name))} "$@"\n')
            os.fchmod(file.fileno(), 0o755)
