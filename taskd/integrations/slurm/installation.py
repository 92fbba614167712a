"""Writes the small scripts by which users and jobs call Slurm's commands."""

from __future__ import annotations

import os
import shlex

from taskd.util.system import subprograms

COMMANDS = ("sbatch", "srun", "squeue", "sacct", "scancel", "scontrol", "sinfo")


def write_commands(directory: str) -> None:
    """Make the directory, and write all COMMANDS into it. Raises OSError."""
    os.makedirs(directory, exist_ok=True)
    for name in COMMANDS:
        with open(os.path.join(directory, name), "w") as file:
            # Other shells drop functions that users have exported, such as `module`. With -p, $BASH_ENV is not read.
            file.write(f'#!/bin/bash -p\nexec {shlex.join(subprograms.command("slurm", name))} "$@"\n')
            os.fchmod(file.fileno(), 0o755)
