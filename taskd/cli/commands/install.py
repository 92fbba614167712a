"""taskd install and uninstall: manage taskd's systemd units on this machine."""

import dataclasses
import os
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from taskd.cli.commands.start import ROLE, Role
from taskd.cli.output import note, sanitize
from taskd.errors import ConfigError
from taskd.util.system.file_status import path_exists
from taskd.util.system.paths import base_directories

if TYPE_CHECKING:
    from taskd.install.deploy.program import Program
    from taskd.install.steps import InstallSteps
    from taskd.install.system_service import SystemService
    from taskd.install.user_service import UserService

_roles_option = click.option(
    "--role", "roles", type=ROLE, required=True, metavar="ROLE", help="scheduler, worker, or scheduler,worker."
)
_dry_run_option = click.option("--dry-run", "is_dry", is_flag=True, help="Print what would be done, without doing it.")
_root_option = click.option(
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
@_roles_option
@click.option("--now", "is_now", is_flag=True, help="Start the service now, and wait until it is ready.")
@click.option("--join", multiple=True, metavar="HOST:PORT", help="Add a scheduler's address to the settings.")
@click.option("--cluster", metavar="NAME", help="Write the cluster name to the settings.")
@click.option("--task-user", metavar="USER", help="Write [worker] task_user into the settings.")
@click.option("--key-from-stdin", "reads_key", is_flag=True, help="Store the key printed by `taskd key show`.")
@click.option("--program", metavar="PATH", help="Path of the program for the service. Default: this one, or a copy.")
@click.option("--verbose", "is_verbose", is_flag=True, help="Print each step.")
@_dry_run_option
@_root_option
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
    from taskd.install.steps import InstallSteps
    from taskd.transport.keyring import parse_keys

    overrides = {"network.join": list(join), "node.cluster": cluster, "worker.task_user": task_user}
    values = {key: value for key, value in overrides.items() if value}
    settings.load(os.devnull, {}, values)  # Validate the values before changing anything.
    keys = parse_keys(sys.stdin.read(1 << 16)) if reads_key else None
    steps = InstallSteps(Path(root), is_dry, click.echo, is_verbose=is_verbose or is_dry)
    service = _select_service(steps)
    request = InstallRequest(roles, program=(), is_now=is_now, keys=keys, settings=values)
    service.check(request)
    request = dataclasses.replace(request, program=_resolve_program(steps, service.programs, program, roles))
    service.install(request)
    if is_dry:
        lines = []
    elif steps.is_image:
        lines = [f"installed: taskd starts when {steps.root} is booted"]
    else:
        lines = lines_after_install(service, request, on_long_wait=lambda text: note(sanitize(text)))
    service.clean_up(request)
    for line in lines:
        click.echo(sanitize(line))


@click.command("uninstall")
@_roles_option
@click.option("--purge", "is_purge", is_flag=True, help="Also remove the settings, the key and all state.")
@_dry_run_option
@_root_option
def uninstall(roles: tuple[Role, ...], is_purge: bool, is_dry: bool, root: str) -> None:
    """Stop and uninstall the service. Tasks, settings and the key are kept."""
    from taskd.install.report import lines_after_removal
    from taskd.install.steps import InstallSteps

    steps = InstallSteps(Path(root), is_dry, click.echo)
    service = _select_service(steps, is_removal=True)
    roles_before = service.enabled_roles()
    service.remove(roles, is_purge)
    if not is_dry and not steps.is_image:
        for line in lines_after_removal(roles_before, service.enabled_roles()):
            click.echo(line)


def _is_for_system(steps: InstallSteps) -> bool:
    """Whether the command targets the system service: it runs as root, or with --root."""
    return os.geteuid() == 0 or steps.is_image


def _select_service(steps: InstallSteps, *, is_removal: bool = False) -> SystemService | UserService:
    """Return the service to install or remove: the system service for root or with --root, else the user's service.

    Raises ConfigError for a non-root user on a machine that has the system service, unless the user is removing a
    leftover user service.
    """
    import pwd

    from taskd.install.deploy.machine_facts import collect_facts
    from taskd.install.deploy.shell import MachineShell
    from taskd.install.system_service import SystemService
    from taskd.install.takeover import user_template
    from taskd.install.user_service import UserService

    if _is_for_system(steps):
        sudo_uid = int(os.environ.get("SUDO_UID", "0"))
        if sudo_uid and not steps.is_image:
            return SystemService(steps, pwd.getpwuid(sudo_uid))
        return SystemService(steps, None)
    facts = collect_facts(MachineShell())
    removes_user_service = is_removal and path_exists(user_template(base_directories()))
    if facts.scope == "system" and facts.roles and not removes_user_service:
        raise ConfigError(
            "taskd is installed as a system service on this machine: to change it, run the command with sudo"
        )
    return UserService(steps, Path(facts.user_directory), is_home_shared=facts.is_home_shared)


def _resolve_program(
    steps: InstallSteps, programs: Path, program_path: str | None, roles: tuple[Role, ...]
) -> list[str]:
    """Return the command that the service uses to start taskd, copying taskd first if necessary.

    `program_path` is the value of --program. Without it, the running taskd is used in place if only root can modify it,
    or if it is already a user service's installation in `programs`. Otherwise it is copied, because a user could modify
    or move it.
    """
    from taskd.install.installations import installation_containing
    from taskd.install.linked_code import check_linked_code
    from taskd.install.program_path import running_program_command

    if program_path is not None:
        return [_validate_program(steps, programs, program_path)]
    running_program = running_program_command(programs)
    if not _is_for_system(steps) and installation_containing(running_program[0], programs) is not None:
        return running_program
    try:
        _check_safe_for_system(
            [running_program[0], os.path.realpath(running_program[0]), str(Path(__file__).parents[2])]
        )
    except ConfigError:
        if steps.is_image:
            raise
    else:
        if _is_for_system(steps):
            check_linked_code(running_program[0])
        return running_program
    return [_copy_running_program(steps, roles)]


def _validate_program(steps: InstallSteps, programs: Path, program_path: str) -> str:
    """Return the path that the service uses for --program. Raises ConfigError if it is missing or unsafe."""
    from taskd.install.linked_code import check_linked_code
    from taskd.install.program_path import canonical_program_path

    if not program_path.startswith("/"):
        raise ConfigError(f"--program {program_path}: specify an absolute path", field="program")
    if not steps.is_image:
        if not steps.is_dry_run and shutil.which(program_path) is None:
            raise ConfigError(f"--program {program_path}: program not found", field="program")
        program_path = canonical_program_path(program_path, programs)
    if _is_for_system(steps):
        _check_safe_for_system([program_path])
        check_linked_code(program_path)
    return program_path


def _copy_running_program(steps: InstallSteps, roles: tuple[Role, ...]) -> str:
    """Copy the running taskd to the service's programs directory, and return the new installation's command."""
    from taskd.install.deploy.machine import ManagedMachine
    from taskd.install.deploy.program import Program
    from taskd.install.deploy.shell import MachineShell

    machine = ManagedMachine(MachineShell(), avoids_sudo=True)
    machine.scope = "system" if _is_for_system(steps) else "user"
    program = Program()
    if "worker" in roles:
        _check_handlers(steps, program, roles)
    steps.report("copy", f"this taskd to {machine.programs_directory}/{program.name}")
    if steps.is_dry_run:
        return machine.executable_path(program)
    machine.check_disk_space(program)
    if sys.stderr.isatty():
        note(f"copying taskd to {machine.programs_directory}, which takes a few seconds")
    return machine.copy_program(program)


def _check_handlers(steps: InstallSteps, program: Program, roles: tuple[Role, ...]) -> None:
    """Raise ConfigError if the configured handlers need packages from this environment that a copy would not have."""
    import shlex

    from taskd.config import settings
    from taskd.install.deploy.handler_imports import modules_missing_from_copy, pip_requirements
    from taskd.util.system.subprograms import is_self_contained

    if is_self_contained():
        return
    worker = settings.load().worker
    missing_modules = modules_missing_from_copy(worker.handlers, worker.handler_path, program.modules)
    if not missing_modules:
        return
    install_arguments = f"install --role {','.join(roles)} --now"
    if _is_for_system(steps):
        packages = shlex.join(pip_requirements(["taskd", *missing_modules]))
        advice = (
            "The system service needs an environment owned by root:\n"
            f"  sudo python3 -m venv /opt/taskd && sudo /opt/taskd/bin/pip install {packages} && "
            f"sudo /opt/taskd/bin/taskd {install_arguments}"
        )
    else:
        executable = shlex.quote(str(Path(sys.executable).with_name("taskd")))
        advice = f"To run the service from this environment:\n  {executable} {install_arguments} --program {executable}"
    raise ConfigError(
        f"the handlers need {', '.join(missing_modules)}, which would be missing from the service's taskd "
        f"installation. {advice}"
    )


def _check_safe_for_system(paths: list[str]) -> None:
    """Raise ConfigError unless the system service can access these files and only root can modify them."""
    from taskd.install.unit_files import check_reachable, check_trusted

    check_reachable(paths)
    check_trusted(map(Path, paths))
