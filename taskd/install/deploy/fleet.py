"""The machines of one operation: connects to them, runs steps on them in parallel, and tracks their failures."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from multiprocessing.pool import ThreadPool
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Protocol

from taskd.errors import ConfigError
from taskd.install.deploy.inventory import read_inventory
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.machine_facts import PYTHON_VERSION
from taskd.install.deploy.program import Program
from taskd.install.deploy.shell import MachineFailed, MachineShell, Unreachable

CONCURRENCY_MAX = 16


class Console(Protocol):
    """The interface to the user who runs the command."""

    @property
    def is_interactive(self) -> bool:
        """Whether the user can answer prompts."""

    def info(self, line: str) -> None: ...

    def warn(self, line: str) -> None: ...

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None: ...

    def confirm(self, prompt: str) -> bool: ...

    def prompt_password(self, prompt: str) -> str: ...


class Fleet:
    """The local machine and the remote machines of one operation.

    Attributes:
        local_machine: This machine.
        machines: The remote machines that have not failed.
        failures: Why each machine failed, by label.
    """

    def __init__(self, console: Console, control_directory: Path) -> None:
        """Survey the local machine, prompting for its sudo password if needed.

        `control_directory` holds the SSH control sockets.
        """
        self.console = console
        self.machines: list[ManagedMachine] = []
        self.failures: dict[str, MachineFailed] = {}
        self._control_directory = control_directory
        self._shells: list[MachineShell] = []
        self.local_machine = ManagedMachine(MachineShell(), avoids_sudo=True)
        if _needs_password(self.local_machine):
            self._prompt_password([self.local_machine])
            self.local_machine.run("true")  # Raises MachineFailed if sudo rejects the password.

    def connect(self, destinations: Iterable[str], *, avoids_sudo: bool = False) -> None:
        """Log in to machines over ssh and inspect them, in parallel. Each ends up in `machines` or in `failures`.

        Logins that need user input are then retried one at a time. `avoids_sudo` (--no-sudo) selects a user service
        even where sudo works. Raises ConfigError.
        """
        shells = {name: MachineShell(_validate_destination(name), self._control_directory) for name in destinations}
        self._shells += shells.values()
        scopes = {name: added.scope for name, added in read_inventory().items()}
        surveyed: dict[str, ManagedMachine] = {}

        def survey_machine(name: str) -> None:
            surveyed[name] = ManagedMachine(shells[name], avoids_sudo=avoids_sudo, added_scope=scopes.get(name))

        errors = run_in_parallel(list(shells), survey_machine)
        for name, shell in shells.items():
            try:
                if (error := errors.get(name)) is not None:
                    if not (isinstance(error, Unreachable) and error.needs_user and self.console.is_interactive):
                        raise error
                    shell.log_in()
                    survey_machine(name)
                self.machines.append(surveyed[name])
            except MachineFailed as failure:
                self.failures[name] = failure
        self._acquire_sudo([machine for machine in self.machines if _needs_password(machine)])

    def run_on_each(
        self, step: Callable[[ManagedMachine], object], machines: Sequence[ManagedMachine] | None = None
    ) -> None:
        """Run a step in parallel on these machines (default: all remote ones).

        A machine where it fails is recorded in `failures` and excluded from later steps.
        """
        for machine, error in run_in_parallel(list(self.machines if machines is None else machines), step).items():
            self.failures.setdefault(machine.label, error)
            if machine in self.machines:
                self.machines.remove(machine)

    def assemble_bundles(self, program: Program, bundles: Mapping[ManagedMachine, str]) -> None:
        """Build one bundle per required architecture. A machine fails if its bundle cannot be built.

        `bundles` maps each machine to its architecture, or to "" if it needs no bundle. `program` caches the archives.
        """
        for architecture in sorted(set(filter(None, bundles.values()))):
            machines = [machine for machine, required in bundles.items() if required == architecture]
            self.console.info(f"assembling the bundle for {architecture}: Python {PYTHON_VERSION} and taskd's packages")
            self.run_on_each(lambda machine: program.archive(bundles[machine]), machines)

    def report_failures(self) -> None:
        for label, error in self.failures.items():
            self.console.warn(f"{label} failed: {error.message}")

    def close(self) -> None:
        run_in_parallel(self._shells, MachineShell.close)

    def _acquire_sudo(self, machines: list[ManagedMachine]) -> None:
        """Prompt for one sudo password for all these machines, and then separately for each machine that rejects it."""
        if not self.console.is_interactive:  # Without a terminal, `_prompt_password` fails each machine with advice.
            self.run_on_each(lambda machine: self._prompt_password([machine]), machines)
            return
        rejecting = machines
        if len(machines) > 1:
            self._prompt_password(machines)
            rejecting = list(run_in_parallel(machines, lambda machine: machine.run("true")))
        for machine in rejecting:
            self._prompt_password([machine])
        self.run_on_each(lambda machine: machine.run("true"), rejecting)

    def _prompt_password(self, machines: list[ManagedMachine]) -> None:
        """Prompt for one sudo password, listing the machines that get it. Raises MachineFailed without a terminal."""
        names = ", ".join(machine.label for machine in machines)
        if not self.console.is_interactive:
            advice = "run the command in a terminal" + ("" if machines[0].roles else ", or add --no-sudo")
            raise MachineFailed(f"sudo needs a password on {names}: {advice}")
        password = self.console.prompt_password(f"Password for sudo on {names}")
        for machine in machines:
            machine.shell.sudo_password = password


@contextmanager
def open_fleet(console: Console) -> Iterator[Fleet]:
    """Yield a Fleet whose ssh connections are closed on exit.

    Raises MachineFailed if this machine's service needs sudo and sudo is not available.
    """
    with TemporaryDirectory(prefix="taskd-ssh-", dir="/tmp") as directory:  # Socket paths must be short.
        fleet = Fleet(console, Path(directory))
        try:
            yield fleet
        finally:
            fleet.close()


def run_in_parallel[Item](items: list[Item], step: Callable[[Item], object]) -> dict[Item, MachineFailed]:
    """Run a step for all items, and return the failures."""

    def attempt(item: Item) -> MachineFailed | None:
        try:
            step(item)
        except MachineFailed as error:
            return error
        return None

    # Unlike a ThreadPoolExecutor's threads, these do not delay exit after Ctrl-C.
    with ThreadPool(max(1, min(CONCURRENCY_MAX, len(items)))) as pool:
        errors = pool.map(attempt, items, chunksize=1)
    return {item: error for item, error in zip(items, errors, strict=True) if error is not None}


def _validate_destination(destination: str) -> str:
    is_one_word = destination != "" and destination.isprintable() and " " not in destination
    if not is_one_word or destination.startswith("-"):  # ssh would read that as an option.
        raise ConfigError(f"{destination!r} is not the name of a machine: use HOST or USER@HOST, as for ssh")
    return destination


def _needs_password(machine: ManagedMachine) -> bool:
    return machine.scope == "system" and machine.facts.sudo not in ("root", "yes")
