"""taskd node add, upgrade and remove: manage other machines through ssh."""

from __future__ import annotations

import click

from taskd.cli.commands.start import ROLE, Role
from taskd.cli.deploy_console import fleet_at_terminal
from taskd.cli.output import note


@click.command(
    "add",
    epilog="""\b
Examples:
  taskd node add lab2 lab3 ws{1..18}
  taskd node add anna@lab2 --role scheduler,worker

Type it on a machine with a scheduler. It is safe to repeat, and then repairs what is missing. A machine that fails
stops no other one, and the exit code is then 1.""",
)
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--role", "roles", type=ROLE, default="worker", metavar="ROLE", help="worker, or scheduler,worker.")
@click.option("--join", multiple=True, metavar="HOST:PORT", help="How they reach a scheduler. Default: this machine.")
@click.option("--no-sudo", "avoids_sudo", is_flag=True, help="Install a service of the user, even if sudo works.")
def add(hosts: tuple[str, ...], roles: tuple[Role, ...], join: tuple[str, ...], avoids_sudo: bool) -> None:
    """Install this taskd on other machines through ssh, as a service, and run a task on each."""
    with fleet_at_terminal() as fleet:
        from taskd.deploy.add import Addition

        Addition(fleet, roles, join).run(hosts, avoids_sudo=avoids_sudo)


@click.command(
    "upgrade",
    epilog="""\b
Example, in the checkout of the new version:
  uv tool install --reinstall . && taskd node upgrade

Commands that are running continue. If a machine is off, type it again later.""",
)
def upgrade() -> None:
    """Make a backup, bring this version to all machines that were added from here, and restart them together."""
    with fleet_at_terminal() as fleet:
        from taskd.deploy.upgrade import upgrade_machines

        upgrade_machines(fleet)


@click.command("remove", epilog="\b\nExample:\n  taskd node remove lab3 && taskd key rotate")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--force", "is_forced", is_flag=True, help="Do not contact it: it is gone, or not trusted.")
def remove(hosts: tuple[str, ...], is_forced: bool) -> None:
    """Wait for the tasks of machines, delete taskd with its key and data there, and forget them.

    Of the output of their tasks, only the last 64 KiB stay. Save longer output first, with `taskd logs`.
    """
    with fleet_at_terminal() as fleet:
        from taskd.deploy.remove import abandon_machines, remove_machines

        if is_forced:
            abandon_machines(fleet, hosts)
        else:
            remove_machines(fleet, hosts)
    note("a copy of the cluster key would still work: to prevent that, type `taskd key rotate`")
