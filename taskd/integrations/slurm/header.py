"""Reads the #SBATCH lines of a job script."""

import string
from collections.abc import Iterator
from typing import NamedTuple

from taskd.errors import InvalidRequest
from taskd.integrations.slurm.options import SBATCH
from taskd.integrations.slurm.parser import OptionValues

DIRECTIVES = ("#SBATCH", "#SLURM")
FOREIGN_DIRECTIVES = ("#PBS", "#BSUB")  # Slurm translates these lines, but taskd does not.


class ScriptHeader(NamedTuple):
    """A script's options. `foreign_directive` is another batch system's directive found in it (such as #PBS), or ""."""

    options: OptionValues
    foreign_directive: str


def read_header(script: str) -> ScriptHeader:
    """Parse the lines before the script's first command. Raises InvalidRequest."""
    if not script.startswith("#!"):
        raise InvalidRequest("this is not a batch script: start it with the line #!/bin/bash")
    if "\r\n" in script:
        raise InvalidRequest("the script has DOS line breaks: convert it with dos2unix")
    argv: list[str] = []
    foreign_directive = ""
    for line_number, line in enumerate(script.split("\n"), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            break
        foreign_directive = foreign_directive or next(
            (kind for kind in FOREIGN_DIRECTIVES if line.startswith(f"{kind} ")), ""
        )
        if directive := next((directive for directive in DIRECTIVES if line.startswith(directive)), ""):
            argv += _split_line(line.removeprefix(directive), line_number)
    options, positionals = SBATCH.parse(argv)
    if positionals[:1] in (["hetjob"], ["packjob"]):
        raise InvalidRequest("heterogeneous jobs are not supported: submit each part as a separate job")
    if positionals:
        advice = "specify each option as --name=value, and start comments with #"
        raise InvalidRequest(f"{positionals[0]!r} in an #SBATCH line is not an option: {advice}")
    return ScriptHeader(options, foreign_directive)


def _split_line(line: str, line_number: int) -> Iterator[str]:
    """Split a line into arguments as Slurm does. Unlike in a shell, # starts a comment even in the middle of a word."""
    argument: str | None = None
    quote = ""
    characters = iter(line)
    for character in characters:
        if character == "\\":
            argument = (argument or "") + next(characters, "")
        elif character == quote:
            quote = ""
        elif not quote and character in "\"'":
            quote = character
            argument = argument or ""
        elif not quote and character == "#":
            break
        elif not quote and character in string.whitespace:  # A non-breaking space does not split arguments.
            if argument is not None:
                yield argument
            argument = None
        else:
            argument = (argument or "") + character
    if quote:
        raise InvalidRequest(f"line {line_number} of the script has an unmatched {quote}: add the closing quote")
    if argument is not None:
        yield argument
