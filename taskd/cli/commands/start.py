"""taskd start: run a daemon in the foreground, as systemd and containers expect."""

import os
from pathlib import Path
from typing import Any, Literal

import click

from taskd.cli.parameters import ParsedType
from taskd.util.system.file_status import path_exists

Role = Literal["scheduler", "worker"]
ROLES: tuple[Role, ...] = ("scheduler", "worker")


def _parse_roles(text: str) -> tuple[Role, ...]:
    names = {name.strip() for name in text.split(",")}
    if not names <= set(ROLES):
        raise ValueError(f"{text!r} is not scheduler, worker, or scheduler,worker")
    return tuple(role for role in ROLES if role in names)


ROLE = ParsedType("role", _parse_roles)  # one role, or both separated by a comma


@click.command(
    "start",
    epilog="""\b
Examples:
  taskd start --role scheduler,worker         the first machine
  taskd start --role worker                   others; they find the first one
  taskd start --role worker --join 10.0.0.7   where multicast does not reach

It runs until Ctrl-C or SIGTERM. SIGHUP, or `taskd reload`, reloads the configuration and the handlers. Every option is
also a setting: see `taskd config show`.""",
)
@click.option("--role", "roles", type=ROLE, metavar="ROLE", help="scheduler, worker, or both separated by a comma.")
@click.option(
    "--node-id", "id", type=click.IntRange(min=1), metavar="N", help="The live scheduler with the lowest ID leads."
)
@click.option("--name", help="Name shown in lists and logs. Default: the host name.")
@click.option(
    "--cluster",
    metavar="NAME",
    help="Name of the cluster. Only nodes with the same name connect. A state directory belongs to one name.",
)
@click.option("--config", metavar="F", type=click.Path(dir_okay=False), help="The configuration file.")
@click.option(
    "--state-dir", metavar="D", type=click.Path(file_okay=False), help="Directory for tasks and their output."
)
@click.option("--socket", metavar="PATH", type=click.Path(dir_okay=False), help="Socket for local clients.")
@click.option(
    "--listen", multiple=True, metavar="HOST:PORT", help="Address where a scheduler accepts nodes; repeatable."
)
@click.option("--join", multiple=True, metavar="HOST:PORT", help="Address of a scheduler to connect to; repeatable.")
@click.option("--key-file", metavar="F", type=click.Path(dir_okay=False), help="The cluster key.")
@click.option(
    "--handlers",
    multiple=True,
    metavar="MODULE",
    help="A Python module with @task functions, imported from the current directory; repeatable.",
)
@click.option("--log-level", type=click.Choice(["debug", "info", "warning", "error"]), help="Lowest level to log.")
def start(roles: tuple[Role, ...] | None, config: str | None, handlers: tuple[str, ...], **given: Any) -> int:
    """Start a daemon: a scheduler, a worker, or both in one process."""
    if not roles:
        raise click.UsageError(
            "--role is missing. First machine: taskd start --role scheduler,worker. Others: taskd start --role worker"
        )
    from taskd.daemon.main import run

    overrides = {}
    for name, value in given.items():
        if value not in (None, ()):
            section = "network" if name in ("listen", "join") else "node"
            overrides[f"{section}.{name}"] = value
    if handlers:
        if "worker" not in roles:
            raise click.UsageError("--handlers is for workers: pass --role scheduler,worker or --role worker")
        overrides["worker.handlers"] = [module for text in handlers for module in text.split(",")]
        overrides["worker.handler_path"] = [_working_directory()]
    return run(roles, Path(config) if config else None, overrides)


def _working_directory() -> str:
    """Return the current directory with its symlinks unresolved, as in $PWD.

    A deployment may point such a symlink at a new release. A reload then finds the new handlers.
    """
    logical = Path(os.environ.get("PWD", ""))
    if logical.is_absolute() and path_exists(logical) and logical.samefile("."):
        return str(logical)
    return str(Path.cwd())
