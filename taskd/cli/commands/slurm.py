"""taskd slurm install: Slurm's commands, for scripts and programs that use them."""

from __future__ import annotations

import shlex
from pathlib import Path

import click

from taskd import subprograms

COMMANDS = ("sbatch", "squeue", "scancel", "sacct", "srun", "sinfo")


@click.group("slurm")
def slurm() -> None:
    """Use taskd with the commands of Slurm: sbatch, squeue, scancel, sacct, srun."""


@slurm.command("install")
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
def install(directory: Path) -> None:
    """Put the commands into DIR. It should come first in your PATH."""
    directory.mkdir(parents=True, exist_ok=True)
    for path in (directory / name for name in COMMANDS):
        if path.exists() and b"taskd" not in path.read_bytes():
            raise click.UsageError(f"{path} is another program: choose a directory of your own")
        # Other shells drop functions that users have exported, such as `module`. With -p, $BASH_ENV is not read.
        path.write_text(f'#!/bin/bash -p\nexec {shlex.join(subprograms.command("slurm", path.name))} "$@"\n')
        path.chmod(0o755)
    click.echo(f'{", ".join(COMMANDS)} are in {directory}. To use them: export PATH="{directory}:$PATH"')
