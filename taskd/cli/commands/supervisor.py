"""taskd supervisor: runs the processes of a worker's tasks. The service manager starts it."""

import os

import click


@click.command(
    "supervisor",
    hidden=True,
    epilog="It listens on the socket that the service manager passes in, or on --socket. A worker finds it through the "
    "environment variable TASKD_SUPERVISOR. See docs/how-to/install.md.",
)
@click.option("--user", required=True, help="The user that tasks run as; never root.")
@click.option(
    "--submitters",
    default="",
    metavar="GROUP",
    envvar="TASKD_SUBMITTERS",
    help='Members of this group may run tasks under their own account. Workers need task_user = "@submitter".',
)
@click.option(
    "--directory",
    default="/var/lib/taskd-tasks",
    show_default=True,
    type=click.Path(file_okay=False),
    help="Parent directory of the tasks' scratch directories.",
)
@click.option("--allow-user", default="taskd", show_default=True, help="The user that may connect, besides root.")
@click.option(
    "--processes-max",
    default=16384,
    show_default=True,
    type=click.IntRange(1, 4_000_000),
    help="Maximum total number of processes across one user's tasks.",
)
@click.option("--socket", "path", default="", type=click.Path(dir_okay=False), help="Where to listen.")
def supervisor(user: str, submitters: str, directory: str, allow_user: str, processes_max: int, path: str) -> int:
    """Run the processes of a worker's tasks. They continue when the worker is restarted."""
    import pwd

    from taskd.errors import ConfigError
    from taskd.worker.supervisor.main import SupervisorSettings, exec_supervisor

    if os.geteuid() != 0:
        raise ConfigError("the supervisor must run as root, because it starts tasks as other users")
    try:
        allowed_uid = int(allow_user) if allow_user.isdecimal() else pwd.getpwnam(allow_user).pw_uid
    except KeyError:
        allowed_uid = 0  # Without that user on this machine, only root can connect.
    settings = SupervisorSettings(
        directory=os.path.abspath(directory),
        user=user,
        allowed_uid=allowed_uid,
        submitters=submitters.removeprefix("@"),
        processes_max=processes_max,
        socket=os.path.abspath(path) if path else "",
    )
    exec_supervisor(settings)  # Replaces this process.
