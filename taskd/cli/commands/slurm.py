"""taskd slurm install: Slurm-compatible commands for existing scripts and programs."""

from pathlib import Path

import click

from taskd.integrations.slurm.installation import COMMANDS, write_commands
from taskd.util.system.file_status import path_exists


@click.group("slurm")
def slurm() -> None:
    """Use taskd with Slurm's commands: sbatch, srun, squeue, sacct, scancel, scontrol, sinfo."""


@slurm.command("install")
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
def install(directory: Path) -> None:
    """Install the commands in DIR, which should come first in your PATH."""
    for path in (directory / name for name in COMMANDS):
        if path_exists(path) and b"taskd" not in path.read_bytes():
            raise click.UsageError(f"{path} already exists and was not installed by taskd: choose a separate directory")
    write_commands(str(directory))
    click.echo(f'{", ".join(COMMANDS)} are in {directory}. To use them: export PATH="{directory}:$PATH"')
