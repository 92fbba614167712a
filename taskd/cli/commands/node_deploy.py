"""taskd node add, upgrade and remove: manage other machines over ssh."""

import click

from taskd.cli.commands.start import ROLE, Role
from taskd.cli.deploy_console import interactive_fleet
from taskd.cli.output import note


@click.command(
    "add",
    epilog="""\b
Examples:
  taskd node add lab2 lab3 ws{1..18}
  taskd node add anna@lab2 --role scheduler,worker

Run this command on a machine with a scheduler. You can safely repeat it to repair an installation. If one machine
fails, the others are still added, and the exit code is 1.""",
)
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--role", "roles", type=ROLE, default="worker", metavar="ROLE", help="worker, or scheduler,worker.")
@click.option("--join", multiple=True, metavar="HOST:PORT", help="Address of a scheduler. Default: this machine.")
@click.option("--no-sudo", "avoids_sudo", is_flag=True, help="Install a user service, even if sudo works.")
def add(hosts: tuple[str, ...], roles: tuple[Role, ...], join: tuple[str, ...], avoids_sudo: bool) -> None:
    """Install taskd as a service on other machines over ssh, and run a test task on each."""
    with interactive_fleet() as fleet:
        from taskd.install.deploy.add import AddOperation

        AddOperation(fleet, roles, join).run(hosts, avoids_sudo=avoids_sudo)


@click.command(
    "upgrade",
    epilog="""\b
Example, in the checkout of the new version:
  uv tool install --reinstall . && taskd node upgrade

The workers start no new tasks until their open calls have finished, which takes at most ten minutes by default.
Running commands continue. If a machine is switched off, repeat the upgrade later.""",
)
def upgrade() -> None:
    """Make a backup, install this version on all machines added from here, and restart taskd on them."""
    with interactive_fleet() as fleet:
        from taskd.install.deploy.upgrade import upgrade_machines

        upgrade_machines(fleet)


@click.command("remove", epilog="\b\nExample:\n  taskd node remove lab3 && taskd key rotate")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--force", "is_forced", is_flag=True, help="Do not contact the machine: it is gone or untrusted.")
def remove(hosts: tuple[str, ...], is_forced: bool) -> None:
    """Remove machines: wait for their tasks, then delete taskd with its key and data from them.

    Their task directories are deleted, and only the last 64 KiB of output are kept. Save what you need first,
    with `taskd fetch` and `taskd logs`.
    """
    with interactive_fleet() as fleet:
        from taskd.install.deploy.remove import abandon_machines, remove_machines

        if is_forced:
            abandon_machines(fleet, hosts)
        else:
            remove_machines(fleet, hosts)
    note("a copy of the cluster key would still work: to prevent that, run `taskd key rotate`")
