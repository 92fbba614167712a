"""taskd install and uninstall: manage taskd's systemd units on this machine."""

from __future__ import annotations

import dataclasses
import os
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from taskd.cli.commands.start import ROLE, Role
from taskd.cli.output import clean, note
from taskd.errors import ConfigError
from taskd.util.system.paths import places

if TYPE_CHECKING:
    from taskd.install.deploy.program import Program
    from taskd.install.steps import Steps
    from taskd.install.system_service import SystemService
    from taskd.install.user_service import UserService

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


@click.command(
    "install",
    epilog="""\b
Examples:
  taskd install --role scheduler,worker --now
  sudo "$(which taskd)" install --role scheduler,worker --now
  taskd install --role worker --dry-run

The service takes over the key and the tasks of your user service, or of a manually started daemon.
You can safely repeat this command. It adds roles, and `taskd uninstall` removes one.
The last line says "ready", or what is missing and what to run next.

With the Debian package, you only need `systemctl enable --now taskd@worker`.""",
)
@_roles
@click.option("--now", "is_now", is_flag=True, help="Start the service now, and wait until it is ready.")
@click.option("--join", multiple=True, metavar="HOST:PORT", help="Add a scheduler's address to the settings.")
@click.option("--cluster", metavar="NAME", help="Write the cluster name to the settings.")
@click.option("--task-user", metavar="USER", help="Write [worker] task_user into the settings.")
@click.option("--key-from-stdin", "reads_key", is_flag=True, help="Store the key printed by `taskd key show`.")
@click.option("--program", metavar="PATH", help="Path of the program for the service. Default: this one, or a copy.")
@click.option("--verbose", "is_verbose", is_flag=True, help="Print each step.")
@_dry
@_root
def install(
    *,
    roles: tuple[Role, ...],
    is_now: bool,
    join: tuple[str, ...],
    cluster: str | None,
    task_user: str | None,
    reads_key: bool,
    program: str | None,
    is_verbose: bool,
    is_dry: bool,
    root: str,
) -> None:
    """Install a service that starts taskd at boot: a system service as root, otherwise a user service."""
    from taskd.config import settings
    from taskd.install.report import lines_after_install
    from taskd.install.request import InstallRequest
    from taskd.install.steps import Steps
    from taskd.transport.keyring import parse_keys

    given = {"network.join": list(join), "node.cluster": cluster, "worker.task_user": task_user}
    values = {key: value for key, value in given.items() if value}
    settings.load(os.devnull, {}, values)  # Validate the values before changing anything.
    keys = parse_keys(sys.stdin.read(1 << 16)) if reads_key else None
    steps = Steps(Path(root), is_dry, click.echo, is_verbose=is_verbose or is_dry)
    installed = _service_for(steps)
    request = InstallRequest(roles, program=(), is_now=is_now, keys=keys, settings=values)
    installed.check(request)
    request = dataclasses.replace(request, program=_program_for(steps, installed.programs, program, roles))
    installed.install(request)
    if is_dry:
        lines = []
    elif steps.is_image:
        lines = [f"installed: taskd starts when {steps.root} is booted"]
    else:
        lines = lines_after_install(installed, request, on_long_wait=lambda text: note(clean(text)))
    installed.clean_up(request)
    for line in lines:
        click.echo(clean(line))


@click.command("uninstall")
@_roles
@click.option("--purge", "is_purge", is_flag=True, help="Also remove the settings, the key and all state.")
@_dry
@_root
def uninstall(roles: tuple[Role, ...], is_purge: bool, is_dry: bool, root: str) -> None:
    """Stop and uninstall the service. Tasks, settings and the key are kept."""
    from taskd.install.report import lines_after_removal
    from taskd.install.steps import Steps

    steps = Steps(Path(root), is_dry, click.echo)
    installed = _service_for(steps, is_removal=True)
    roles_before = installed.enabled_roles()
    installed.remove(roles, is_purge)
    if not is_dry and not steps.is_image:
        for line in lines_after_removal(roles_before, installed.enabled_roles()):
            click.echo(line)


def _is_for_system(steps: Steps) -> bool:
    """Whether the command targets the system service: it runs as root, or with --root."""
    return os.geteuid() == 0 or steps.is_image


def _service_for(steps: Steps, *, is_removal: bool = False) -> SystemService | UserService:
    """Return the service to install or remove: the system service for root or with --root, else the user's service.

    Raises ConfigError for a non-root user on a machine that has the system service, unless the user is removing a
    leftover user service.
    """
    import pwd

    from taskd.install.deploy.machine_facts import survey
    from taskd.install.deploy.shell import MachineShell
    from taskd.install.system_service import SystemService
    from taskd.install.takeover import user_template
    from taskd.install.user_service import UserService

    if _is_for_system(steps):
        sudo_uid = int(os.environ.get("SUDO_UID", "0"))
        if sudo_uid and not steps.is_image:
            return SystemService(steps, pwd.getpwuid(sudo_uid))
        return SystemService(steps, None)
    facts = survey(MachineShell())
    removes_user_service = is_removal and user_template(places()).exists()
    if facts.scope == "system" and facts.roles and not removes_user_service:
        raise ConfigError("this machine has the system service: to change it, run the command with sudo")
    return UserService(steps, Path(facts.user_directory), is_home_shared=facts.is_home_shared)


def _program_for(steps: Steps, programs: Path, given: str | None, roles: tuple[Role, ...]) -> list[str]:
    """Return the command that the service uses to start taskd, copying taskd first if necessary.

    `program_path` is the value of --program. Without it, the running taskd is used in place if only root can modify it,
    or if it is already a user service's installation in `programs`. Otherwise it is copied, because a user could modify
    or move it.
    """
    from taskd.install.linked_code import check_linked_code
    from taskd.install.own_program import own_program
    from taskd.install.program_copies import copy_with

    if given is not None:
        return [_checked_program(steps, programs, given)]
    own = own_program(programs)
    if not _is_for_system(steps) and copy_with(own[0], programs) is not None:
        return own
    try:
        _check_for_system([own[0], os.path.realpath(own[0]), str(Path(__file__).parents[2])])
    except ConfigError:
        if steps.is_image:
            raise
    else:
        if _is_for_system(steps):
            check_linked_code(own[0])
        return own
    return [_copy_running_program(steps, roles)]


def _checked_program(steps: Steps, programs: Path, given: str) -> str:
    """Return the path that the service uses for --program. Raises ConfigError if it is missing or unsafe."""
    from taskd.install.linked_code import check_linked_code
    from taskd.install.own_program import given_program

    if not given.startswith("/"):
        raise ConfigError(f"--program {given}: specify an absolute path", field="program")
    if not steps.is_image:
        if not steps.is_dry and shutil.which(given) is None:
            raise ConfigError(f"--program {given}: there is no such program", field="program")
        given = given_program(given, programs)
    if _is_for_system(steps):
        _check_for_system([given])
        check_linked_code(given)
    return given


def _copy_running_program(steps: Steps, roles: tuple[Role, ...]) -> str:
    """Copy the running taskd to the service's programs directory, and return the new installation's command."""
    from taskd.install.deploy.machine import ManagedMachine
    from taskd.install.deploy.program import Program
    from taskd.install.deploy.shell import MachineShell

    here = ManagedMachine(MachineShell(), avoids_sudo=True)
    here.scope = "system" if _is_for_system(steps) else "user"
    program = Program()
    if "worker" in roles:
        _check_handlers(steps, program, roles)
    steps.report("copy", f"this taskd to {here.programs}/{program.name}")
    if steps.is_dry:
        return here.command_of(program)
    here.check_room_for(program)
    if sys.stderr.isatty():
        note(f"copying taskd to {here.programs}, which takes a few seconds")
    return here.copy(program)


def _check_handlers(steps: Steps, program: Program, roles: tuple[Role, ...]) -> None:
    """Raise ConfigError if the configured handlers need packages from this environment that a copy would not have."""
    import shlex

    from taskd.config import settings
    from taskd.install.deploy.handler_imports import lost_in_copy, requirements_of
    from taskd.util.system.subprograms import is_self_contained

    if is_self_contained():
        return
    worker = settings.load().worker
    lost = lost_in_copy(worker.handlers, worker.handler_path, program.modules)
    if not lost:
        return
    install = f"install --role {','.join(roles)} --now"
    if _is_for_system(steps):
        packages = shlex.join(requirements_of(["taskd", *lost]))
        way_out = (
            "The system service needs an environment owned by root:\n"
            f"  sudo python3 -m venv /opt/taskd && sudo /opt/taskd/bin/pip install {packages} && "
            f"sudo /opt/taskd/bin/taskd {install}"
        )
    else:
        own = shlex.quote(str(Path(sys.executable).with_name("taskd")))
        way_out = f"To run the service from this environment:\n  {own} {install} --program {own}"
    raise ConfigError(
        f"the handlers need {', '.join(lost)}, which would be missing from the service's taskd installation. {way_out}"
    )


def _check_for_system(paths: list[str]) -> None:
    """Raise ConfigError unless the system service can access these files and only root can modify them."""
    from taskd.install.unit_files import check_reachable, check_trusted

    check_reachable(paths)
    check_trusted(map(Path, paths))
