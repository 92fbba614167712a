"""Entry point of the Slurm commands. Each command's module is imported only when needed."""

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import NoReturn, Protocol, cast

from taskd.errors import TaskdError
from taskd.integrations.slurm.installation import COMMANDS
from taskd.integrations.slurm.parser import HelpRequested
from taskd.util.system.standard_streams import prepare_standard_streams

INTERRUPTED_STATUS = 130


class CommandModule(Protocol):
    def run(self, arguments: Sequence[str]) -> int:
        """Run the command and return its exit code."""


def main(arguments: list[str]) -> NoReturn:
    """Run the command named by the first argument, then exit."""
    name, *rest = arguments
    assert name in COMMANDS, name
    prepare_standard_streams()
    try:
        code = _run(cast(CommandModule, import_module(f"taskd.integrations.slurm.commands.{name}")), rest)
        sys.stdout.flush()
    except BrokenPipeError, KeyboardInterrupt:
        code = INTERRUPTED_STATUS
    except (TaskdError, OSError) as error:
        message = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else error
        print(f"{name}: error: {message}", file=sys.stderr, flush=True)
        code = 1
    os._exit(code)  # A clean interpreter shutdown would take a tenth of the total run time.


def _run(command: CommandModule, arguments: Sequence[str]) -> int:
    """Run a command and return its exit code, or print the help or version if the arguments request it."""
    try:
        return command.run(arguments)
    except HelpRequested as help_request:
        print(help_request)
        return 0
