"""Table-driven command-line parser that follows GNU getopt_long(3), as Slurm does."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from taskd.errors import InvalidRequest

# Tools choose their options based on this version, so it is the Slurm version that the tests compare against.
VERSION = "slurm-taskd 22.05.8"
REFERENCE = "docs/reference/slurm-commands.md"


class Option[Value_co]:
    """A command-line option.

    Args:
        name: The long name, without dashes.
        short: The letter of the short form, if any.
        read: Parses the value. Raises ValueError with a message that describes the valid values.
        value: The metavar in the help. Empty if the option takes no value.
        implied: If set, the value is optional and defaults to this.
        help: What the option does in taskd. Empty if it is ignored or rejected.
        rejection: If set, the option is rejected with this advice.
        variable: The environment variable that sets the option.
        aliases: Other long names.
        accumulates: Whether repeated values are joined with commas. Otherwise the last value wins.
    """

    def __init__(
        self,
        name: str,
        short: str = "",
        *,
        read: Callable[[str], Value_co],
        value: str,
        implied: str | None = None,
        help: str = "",
        rejection: str = "",
        variable: str = "",
        aliases: Sequence[str] = (),
        accumulates: bool = False,
    ) -> None:
        self.name = name
        self.short = short
        self.read: Final = read
        self.value = value
        self.implied = implied
        self.help = help
        self.rejection = rejection
        self.variable = variable
        self.aliases = aliases
        self.accumulates = accumulates

    @property
    def usage(self) -> str:
        """The option as the help shows it, such as `-n, --ntasks=N`."""
        short = f"-{self.short}, " if self.short else ""
        if self.implied is not None:
            return f"{short}--{self.name}[={self.value}]"
        return f"{short}--{self.name}={self.value}" if self.value else f"{short}--{self.name}"


def flag(name: str, short: str = "", *, help: str = "", rejection: str = "", variable: str = "") -> Option[bool]:
    """Create an option that takes no value."""
    return Option(name, short, read=_is_truthy, value="", help=help, rejection=rejection, variable=variable)


def text_option(name: str, short: str = "", *, value: str = "VALUE", **fields: Any) -> Option[str]:
    """Create an option that accepts any string. See Option for `fields`."""
    return Option(name, short, read=str, value=value, **fields)


def _is_truthy(text: str) -> bool:
    return text.lower() not in ("0", "no", "f", "false")  # Only a variable can give a flag a value.


class OptionValues:
    """The options that were specified, with their raw values. Values are validated when set."""

    def __init__(self) -> None:
        self._texts: dict[Option[Any], str] = {}

    def __contains__(self, option: Option[Any]) -> bool:
        return option in self._texts

    def __iter__(self) -> Iterator[Option[Any]]:
        return iter(self._texts)

    def get[Value](self, option: Option[Value]) -> Value | None:
        """Return the option's parsed value, or None if it was not specified."""
        return option.read(self._texts[option]) if option in self._texts else None

    def text(self, option: Option[Any]) -> str:
        """Return the option's raw value, or "" if it was not specified."""
        return self._texts.get(option, "")

    def set(self, option: Option[Any], text: str) -> None:
        """Set the option's raw value. Raises InvalidRequest if the option is unsupported or the value is invalid."""
        if option.rejection:
            raise InvalidRequest(f"--{option.name} is not supported: {option.rejection}")
        try:
            option.read(text)
        except ValueError as error:
            raise InvalidRequest(f"--{option.name}={text}: {error}") from None
        should_append = option.accumulates and option in self._texts
        self._texts[option] = f"{self._texts[option]},{text}" if should_append else text

    def update(self, overrides: OptionValues, alternatives: Iterable[Sequence[Option[Any]]] = ()) -> None:
        """Apply options from a higher-precedence source.

        An override for any option in a group of `alternatives` replaces the whole group.
        """
        for group in alternatives:
            if any(option in overrides for option in group):
                self._texts = {option: text for option, text in self._texts.items() if option not in group}
        self._texts.update(overrides._texts)


def read_variables(
    variables: Mapping[str, Option[Any]], environ: Mapping[str, str], cli_options: OptionValues
) -> OptionValues:
    """Return the options set by these environment variables, except those in `cli_options`. Raises InvalidRequest.

    If two variables set the same option, the later one wins.
    """
    options = OptionValues()
    for variable, option in variables.items():
        text = environ.get(variable)
        if not text or option in cli_options:
            continue
        if option.rejection and not option.value and not _is_truthy(text):
            continue  # Turning off an unsupported flag is allowed.
        try:
            options.set(option, text)
        except InvalidRequest as error:
            raise InvalidRequest(f"{error.message} (from the variable {variable})") from None
    return options


class HelpRequested(Exception):
    """The user requested the help or the version. The exception message is the text to print."""


HELP = flag("help", help="Print this help.")
USAGE = flag("usage", help="Same as --help.")
PRINT_VERSION = flag("version", "V", help="Print the version of Slurm whose behavior taskd follows.")


class Command(NamedTuple):
    """A command's syntax.

    Attributes:
        runs_program: If True, option parsing stops at the first positional argument; the rest belong to a program.
    """

    name: str
    arguments: str
    summary: str
    options: Sequence[Option[Any]]
    runs_program: bool = False

    def parse(self, argv: Sequence[str]) -> tuple[OptionValues, list[str]]:
        """Return the options and the positional arguments. Raises InvalidRequest, HelpRequested."""
        options = OptionValues()
        positionals: list[str] = []
        rest = list(reversed(argv))
        while rest:
            argument = rest.pop()
            if argument == "--":
                break
            if argument.startswith("--"):
                self._parse_long(argument, rest, options)
            elif argument.startswith("-") and argument != "-":
                self._parse_short(argument, rest, options)
            else:
                positionals.append(argument)
                if self.runs_program:
                    break
        if HELP in options or USAGE in options:
            raise HelpRequested(self.help())
        if PRINT_VERSION in options:
            raise HelpRequested(VERSION)
        return options, [*positionals, *reversed(rest)]

    def from_environment(self, environ: Mapping[str, str], cli_options: OptionValues) -> OptionValues:
        """Return the options set by environment variables, except those in `cli_options`. Raises InvalidRequest."""
        return read_variables(
            {option.variable: option for option in self.options if option.variable}, environ, cli_options
        )

    def help(self) -> str:
        lines = [f"Usage: {self.name} [OPTION...] {self.arguments}".rstrip(), "", self.summary, ""]
        for option in self._all_options():
            if option.help:
                lines += [f"  {option.usage}", f"        {option.help}"]
        return "\n".join([*lines, "", f"Options that are rejected or ignored are listed in {REFERENCE}."])

    def _all_options(self) -> list[Option[Any]]:
        return [*self.options, HELP, USAGE, PRINT_VERSION]

    def _parse_long(self, argument: str, rest: list[str], options: OptionValues) -> None:
        """Parse --name or --name=value into `options`. A value in the next argument is popped from the `rest` stack."""
        name, equals, text = argument[2:].partition("=")
        option = self._find_long(name)
        if equals and not option.value:
            raise InvalidRequest(f"option '--{option.name}' takes no value: pass --{option.name}")
        options.set(option, text if equals else _pop_value(option, rest))

    def _find_long(self, name: str) -> Option[Any]:
        """Look up an option by long name or alias. As in Slurm, a unique prefix is enough. Raises InvalidRequest."""
        by_name = {known: option for option in self._all_options() for known in (option.name, *option.aliases)}
        if name in by_name:
            return by_name[name]
        matches = {option.name: option for known, option in by_name.items() if name and known.startswith(name)}
        if len(matches) == 1:
            return matches.popitem()[1]
        if matches:
            raise InvalidRequest(f"option '--{name}' is ambiguous: pass --{' or --'.join(sorted(matches))}")
        from difflib import get_close_matches

        suggestions = get_close_matches(name, by_name, n=1, cutoff=0.7)
        advice = f"pass --{suggestions[0]}, or remove it" if suggestions else f"remove it, or see {self.name} --help"
        raise InvalidRequest(f"unrecognized option '--{name}': {advice}")

    def _parse_short(self, argument: str, rest: list[str], options: OptionValues) -> None:
        """Parse an argument that holds one or more short options, such as `-QWn4`."""
        for end, letter in enumerate(argument[1:], 2):
            option = next((option for option in self._all_options() if option.short == letter), None)
            if option is None:
                raise InvalidRequest(
                    f"unrecognized option '-{letter}' in {argument}: remove it, or see {self.name} --help"
                )
            if option.value:
                options.set(option, argument[end:] or _pop_value(option, rest))
                return
            options.set(option, "")


def _pop_value(option: Option[Any], rest: list[str]) -> str:
    """Return the value of an option that has no attached value, popping it from `rest` if it requires one.

    `rest` is the remaining arguments in reverse order.
    """
    if option.implied is not None:
        return option.implied
    if not option.value:
        return ""
    if not rest:
        raise InvalidRequest(f"option '--{option.name}' needs a value: pass --{option.name}={option.value}")
    return rest.pop()
