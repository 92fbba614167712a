"""taskd node users and free-user: the pool of system users that run tasks on this machine."""

import click

from taskd.cli.output import note, print_json, print_table, sanitize


@click.command(
    "users",
    epilog="""\b
Examples:
  taskd node users

The system service runs each owner's tasks as a separate system user. Each worker has 64 such users.""",
)
@click.option("--json", "as_json", is_flag=True, help="Print the users as JSON.")
def users(*, as_json: bool) -> None:
    """List which system user runs whose tasks on this machine."""
    from taskd.util.system.user_pool import Leases

    leases = Leases().all()
    if as_json:
        print_json([{"user": user, **lease._asdict()} for user, lease in leases.items()])
    elif leases:
        rows = [[user, sanitize(lease.owner), sanitize(lease.origin)] for user, lease in leases.items()]
        print_table(["USER", "OWNER", "SUBMITTED ON A"], rows, flexible=["OWNER"])
    else:
        note("no system user is assigned on this machine")


@click.command(
    "free-user",
    epilog="""\b
Examples:
  sudo taskd node free-user taskd-task-07

This deletes the system user's home, temporary files and task directories. The next
owner can read any files that this user created elsewhere.""",
)
@click.argument("name")
def free_user(name: str) -> None:
    """Let a system user run the tasks of another owner."""
    from taskd.install import task_users

    task_users.free_user(name)
    click.echo(f"{name} is free")
