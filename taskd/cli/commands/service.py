"""taskd service: install and remove a daemon as a systemd service."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import click

from taskd.cli.commands.start import ROLE, Role
from taskd.cli.output import clean, note, print_json, print_table

_roles = click.option(
    "--role", "roles", type=ROLE, required=True, metavar="ROLE", help="scheduler, worker, or scheduler,worker."
)
_dry = click.option("--dry-run", "is_dry", is_flag=True, help="Print what would be done, without doing it.")
_root = click.option(
    "--root",
    default="/",
    metavar="DIR",
    type=click.Path(file_okay=False, exists=True, resolve_path=True),
    help="Install into this directory, the image of another machine.",
)


@click.group("service")
def service() -> None:
    """Have systemd run taskd: units, users, directories, settings.

    From the Debian package all of that is there already, and `systemctl enable --now taskd@worker` is enough.
    """


@service.command(
    "install",
    epilog="""\b
Examples:
  taskd service install --role scheduler --now
  taskd service install --role scheduler,worker --now
  taskd service install --role worker --dry-run

It is safe to repeat. After an upgrade, repeat it to update the units.""",
)
@_roles
@click.option("--now", "is_now", is_flag=True, help="Also start it now, and wait until it is ready.")
@click.option("--program", metavar="PATH", help="Path of the program for the service. Default: the one that runs now.")
@_dry
@_root
def install(roles: tuple[Role, ...], is_now: bool, program: str | None, is_dry: bool, root: str) -> None:
    """Have a daemon start with the machine."""
    from taskd.errors import ConfigError
    from taskd.install.steps import Installation
    from taskd.install.unit_files import check_reachable, check_trusted, unit

    if program is not None and not program.startswith("/"):
        raise ConfigError(f"--program {program}: give the whole path", field="program")
    words = [program] if program is not None else _own_words()
    check_reachable(words)
    paths = [word for word in words if word.startswith("/")]
    if program is None:
        paths += [os.path.realpath(word) for word in paths]
        check_reachable(paths)
        paths.append(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))  # the package itself
    check_trusted(map(Path, paths))
    Installation(Path(root), is_dry, click.echo).install(roles, words, is_now)
    if not is_dry and not is_now:
        click.echo(f"now: systemctl start {' '.join(map(unit, roles))}")


@service.command("remove")
@_roles
@click.option("--purge", "is_purge", is_flag=True, help="Also remove the settings, the key and all state.")
@_dry
@_root
def remove(roles: tuple[Role, ...], is_purge: bool, is_dry: bool, root: str) -> None:
    """Stop a daemon and undo its installation; tasks, settings and key are kept."""
    from taskd.install.steps import Installation

    Installation(Path(root), is_dry, click.echo).remove(roles, is_purge)


def _own_words() -> list[str]:
    """The command that starts this program: its executable, or Python with the module."""
    if getattr(sys, "frozen", False):
        own = shutil.which(sys.argv[0])
        return [os.path.abspath(own)] if own is not None else [sys.executable]
    return [sys.executable, "-m", "taskd"]


@service.command(
    "users",
    epilog="""\b
Examples:
  taskd service users

The service runs the tasks of each owner as a system user of their own. There are 64 of them on each worker.""",
)
@click.option("--json", "as_json", is_flag=True, help="Print the users as JSON.")
def users(*, as_json: bool) -> None:
    """List which system user runs whose tasks on this machine."""
    from taskd.user_pool import Leases

    leases = Leases().all()
    if as_json:
        print_json([{"user": user, **lease._asdict()} for user, lease in leases.items()])
    elif leases:
        rows = [[user, clean(lease.owner), clean(lease.origin)] for user, lease in leases.items()]
        print_table(["USER", "OWNER", "SUBMITTED ON A"], rows, flexible="OWNER")
    else:
        note("no system user is lent on this machine")


@service.command(
    "free-user",
    epilog="""\b
Examples:
  sudo taskd service free-user taskd-task-07

This deletes its home directory and its temporary files. Its next owner can read
the files that it has made anywhere else.""",
)
@click.argument("name")
def free_user(name: str) -> None:
    """Let a system user run the tasks of another owner."""
    from taskd.install import task_users

    task_users.free_user(name)
    click.echo(f"{name} is free")
