"""The console for commands that manage other machines over ssh."""

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from taskd.cli.output import print_table, sanitize, warn

if TYPE_CHECKING:
    from taskd.install.deploy.fleet import Fleet


class Terminal:
    """The terminal implementation of the fleet's `Console`. Escapes control characters in text from other machines."""

    @property
    def is_interactive(self) -> bool:
        return sys.stdin.isatty()

    def info(self, line: str) -> None:
        click.echo(sanitize(line))

    def warn(self, line: str) -> None:
        warn(sanitize(line, "\n").replace("\n", "\n  "))

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        print_table(
            columns, [[sanitize(cell) for cell in row] for row in rows], optional=["SYSTEMD", "LIBC", "PROCESSOR"]
        )

    def confirm(self, prompt: str) -> bool:
        return click.confirm(prompt, err=True)

    def prompt_password(self, prompt: str) -> str:
        return str(click.prompt(prompt, hide_input=True, err=True))


@contextmanager
def interactive_fleet() -> Iterator[Fleet]:
    """Open the Fleet, which manages machines over ssh, with this terminal for its messages and prompts.

    On exit, print the machines that failed. If there are any, the command exits with 1.
    """
    if sys.platform != "linux":
        raise click.ClickException("run this command on a machine in the cluster")
    from taskd.install.deploy.fleet import open_fleet

    with open_fleet(Terminal()) as fleet:
        try:
            yield fleet
        except KeyboardInterrupt:
            warn("interrupted: run the same command again to finish")
            raise
        finally:
            fleet.report_failures()
    if fleet.failures:
        raise click.exceptions.Exit(1)
