"""Every command, option, setting and doc page mentioned in a message must exist.

These tests only parse the suggested commands; tests/e2e/test_advice.py executes it.
"""

import ast
import re
import shlex
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

import click
import pytest

from taskd.cli.grouped_help import FOREIGN_OPTION_ADVICE
from taskd.cli.main import ADVICE, cli
from taskd.config.settings import SETTINGS
from taskd.integrations.slurm.installation import COMMANDS

ROOT = Path(__file__).parents[2]
PLACEHOLDER = "…"  # Stands in for an interpolated value.

# A command ends at a closing quote, at the end of a sentence, or at a shell operator.
_COMMAND = re.compile(
    r"""(?P<mark>`|<code>)? (?<![\w/.@-]) taskd[ ]
    (?P<words>[a-z] (?:'[^'\n]*' | "[^"\n]*" | [^\n])*?)
    (?=[`;)<>|&\n] | (?<!\s)" | (?<!\s)[.,:](?:\s|$) | \s[\s\\(] | $)""",
    re.VERBOSE,
)
_OPTION = re.compile(r"(?<![\w-])--[a-zA-Z][\w-]*\w(?![\w…-])")
_SETTING = re.compile(r"(?<![\w\]])\[(\w+)\] (?!of\b)(\w+)")
_PAGE = re.compile(r"\bdocs/[\w/-]+\.md")

OPTIONS_OF_OTHER_PROGRAMS = {
    *("--hash", "--generate-hashes", "--require-hashes", "--requirement", "--no-build-isolation"),  # pip and uv
    *("--python-version", "--reinstall", "--target", "--wheel", "--without-pip", "--find-links"),  # uv and venv
    *("--hard-dereference", "--no-same-owner", "--warning"),  # tar
    *("--encoding", "--list", "--template"),  # PostgreSQL
    *("--pid", "--nofile", "--nproc", "--append", "--groups", "--gpu-reset"),  # prlimit, usermod and nvidia-smi
    *("--fast", "--foreground", "--login", "--upgradable"),  # programs in examples
    *("--countdown", "--eta", "--mail"),  # other schedulers
    *("--no-block", "--property", "--value"),  # systemctl
}


@cache
def messages() -> list[tuple[str, str]]:
    """Return (location, text) for each multiword string in the package and each dashboard line that mentions taskd."""
    located = []
    for path in (ROOT / "taskd").rglob("*.py"):
        located += [
            (f"{path.relative_to(ROOT)}:{line}", text) for line, text in strings_in(ast.parse(path.read_text()))
        ]
    for path in (ROOT / "taskd/dashboard/ui").rglob("*.js"):
        for line, text in enumerate(path.read_text().splitlines(), 1):
            if "taskd " in text:
                located.append((f"{path.relative_to(ROOT)}:{line}", re.sub(r"\$\{.*?\}", PLACEHOLDER, text)))
    return [(location, text) for location, text in located if " " in text and text not in ADVICE]


def strings_in(node: ast.AST) -> Iterator[tuple[int, str]]:
    match node:
        case ast.Expr(ast.Constant()):
            pass  # a docstring
        case ast.Constant(str(text)):
            yield node.lineno, text
        case ast.JoinedStr(parts):
            yield (
                node.lineno,
                "".join(str(part.value) if isinstance(part, ast.Constant) else PLACEHOLDER for part in parts),
            )
            for part in parts:
                if isinstance(part, ast.FormattedValue):
                    yield from strings_in(part)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from strings_in(child)


@cache
def commands() -> dict[tuple[str, ...], click.Command]:
    """Return all commands and groups, keyed by their path after `taskd`."""
    pending: list[tuple[tuple[str, ...], click.Command]] = [((), cli)]
    for path, group in pending:  # The list grows during iteration.
        if isinstance(group, click.Group):
            context = click.Context(group)
            for name in group.list_commands(context):
                command = group.get_command(context, name)
                assert command is not None
                pending.append(((*path, name), command))
    return dict(pending)


def root_context() -> click.Context:
    """Return the root context, needed as every context's parent: Click caches help options, and `-h` is set on the
    root.
    """
    return click.Context(cli, **cli.context_settings)


def options_of(command: click.Command) -> set[str]:
    parameters = command.get_params(click.Context(command, root_context()))
    return {name for it in parameters for name in (*it.opts, *it.secondary_opts)}


@cache
def known_options() -> set[str]:
    taskd_options = {name for command in commands().values() for name in options_of(command)}
    slurm = [import_module(f"taskd.integrations.slurm.commands.{name}").COMMAND for name in COMMANDS]
    return (
        taskd_options
        | {f"--{option.name}" for command in slurm for option in command.options}
        | OPTIONS_OF_OTHER_PROGRAMS
    )


def parse(args: list[str]) -> None:
    """Parse the arguments after `taskd` with their command's parser. Raise UsageError if they are invalid."""
    name = max((name for name in commands() if tuple(args[: len(name)]) == name), key=len)
    command = commands()[name]
    context = click.Context(command, root_context(), **command.context_settings)
    values, rest, _ = command.make_parser(context).parse_args(args[len(name) :])
    if isinstance(command, click.Group) and rest and rest[0] != PLACEHOLDER:
        raise click.UsageError(f"there is no command {rest[0]}")
    for option in command.params:
        value = values.get(option.name or "")
        is_literal = isinstance(value, str) and PLACEHOLDER not in value and not re.fullmatch("[A-Z_]+", value)
        if is_literal and not isinstance(option.type, click.Path | click.File):
            option.type.convert(value, option, context)


def bad_references(text: str) -> Iterator[str]:
    for match in _COMMAND.finditer(text):
        line = re.sub(rf"(--[\w-]+){PLACEHOLDER}", r"\1", match["words"])
        is_command = match["mark"] or (line.split()[0],) in commands()
        if is_command:
            try:
                parse(shlex.split(line))
            except (click.UsageError, ValueError) as error:
                yield f"taskd {line}: {error}"
    without_programs = re.sub(r" -- .*", "", text)
    yield from (option for option in _OPTION.findall(without_programs) if option not in known_options())
    for section, key in _SETTING.findall(text):
        if any(name.startswith(f"{section}.") for name in SETTINGS) and f"{section}.{key}" not in SETTINGS:
            yield f"[{section}] {key}"
    yield from (page for page in _PAGE.findall(text) if not (ROOT / page).exists())


def test_commands_options_settings_and_doc_pages_in_messages_exist() -> None:
    assert sum(bool(_COMMAND.search(text)) for _, text in messages()) > 300
    assert [f"{location}: {reference}" for location, text in messages() for reference in bad_references(text)] == []


@pytest.mark.parametrize(
    "text",
    [
        "type `taskd rerun`",
        "use it again: taskd node undrain …",
        "as a sweep: taskd run --each n=1,2 -- true",
        "type: taskd retry … --memory",
        "type: taskd key show --role leader",
        "add --same-file",
        "raise [worker] files_max",
        "see docs/how-to/nothing.md",
    ],
)
def test_message_with_nonexistent_command_option_setting_or_doc_page_is_detected(text: str) -> None:
    assert list(bad_references(text))


@pytest.mark.parametrize("name", ["run", "submit", "schedule add"])
def test_error_for_other_schedulers_option_suggests_only_options_the_command_has(name: str) -> None:
    command = commands()[tuple(name.split())]
    for typed in FOREIGN_OPTION_ADVICE.keys() - options_of(command):
        with pytest.raises(click.UsageError) as rejection:
            command.make_context(name, [typed], root_context())
        advice = rejection.value.message.partition("; ")[2].partition("taskd ")[0]
        assert set(_OPTION.findall(advice)) <= options_of(command), typed
