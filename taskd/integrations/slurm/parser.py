"""Reads command lines as Slurm does, with the rules of GNU getopt_long(3), from a table of options."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, TypeVar

from taskd.errors import InvalidRequest

Value = TypeVar("Value")
Value_co = TypeVar("Value_co", covariant=True)

# Programs choose their options by this version, so it names the Slurm whose behaviour the tests compare with.
VERSION = "slurm-taskd 22.05.8"
REFERENCE = "docs/reference/slurm-commands.md"


class Option(Generic[Value_co]):
    """One option of a command.

    Args:
        name: The long name, without dashes.
        short: The letter of the short form, if there is one.
        read: Converts the text of the value. Raises ValueError with a sentence that says what to write.
        value: The name of the value in the help. Empty: the option takes no value.
        implied: If set, the value is optional, and this text applies when it is missing.
        help: What the option does here. Empty: it is accepted and has no effect, or it is refused.
        refusal: If set, the option is refused with this advice.
        variable: The environment variable that sets the option.
        aliases: Other long names.
        adds_up: Whether repeated values are joined by commas. Otherwise the last value wins.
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
        refusal: str = "",
        variable: str = "",
        aliases: Sequence[str] = (),
        adds_up: bool = False,
    ) -> None:
        self.name = name
        self.short = short
        self.read: Final = read
        self.value = value
        self.implied = implied
        self.help = help
        self.refusal = refusal
        self.variable = variable
        self.aliases = aliases
        self.adds_up = adds_up

    @property
    def usage(self) -> str:
        """The option as the help shows it, such as `-n, --ntasks=N`."""
        short = f"-{self.short}, " if self.short else ""
        if self.implied is not None:
            return f"{short}--{self.name}[={self.value}]"
        return f"{short}--{self.name}={self.value}" if self.value else f"{short}--{self.name}"


def flag(name: str, short: str = "", *, help: str = "", refusal: str = "", variable: str = "") -> Option[bool]:
    """An option without a value."""
    return Option(name, short, read=_is_on, value="", help=help, refusal=refusal, variable=variable)


def text_option(name: str, short: str = "", *, value: str = "VALUE", **fields: Any) -> Option[str]:
    """An option whose value is any text. For `fields`, see Option."""
    return Option(name, short, read=str, value=value, **fields)


def _is_on(text: str) -> bool:
    return text.lower() not in ("0", "no", "f", "false")  # Only a variable can give a flag a value.


class GivenOptions:
    """The options that were given, each with its text. Values are checked when they are set."""

    def __init__(self) -> None:
        self._texts: dict[Option[Any], str] = {}

    def __contains__(self, option: Option[Any]) -> bool:
        return option in self._texts

    def __iter__(self) -> Iterator[Option[Any]]:
        return iter(self._texts)

    def get(self, option: Option[Value]) -> Value | None:
        """The value of an option; None if it was not given."""
        return option.read(self._texts[option]) if option in self._texts else None

    def text(self, option: Option[Any]) -> str:
        """The value of an option as the user wrote it; empty if it was not given."""
        return self._texts.get(option, "")

    def set(self, option: Option[Any], text: str) -> None:
        """Record the text of an option. Raises InvalidRequest if the option is refused, or its value is invalid."""
        if option.refusal:
            raise InvalidRequest(f"--{option.name} is not supported: {option.refusal}")
        try:
            option.read(text)
        except ValueError as error:
            raise InvalidRequest(f"--{option.name}={text}: {error}") from None
        is_added = option.adds_up and option in self._texts
        self._texts[option] = f"{self._texts[option]},{text}" if is_added else text

    def update(self, stronger: GivenOptions, alternatives: Iterable[Sequence[Option[Any]]] = ()) -> None:
        """Take over the options of a source that has priority. Any option of a group of `alternatives` replaces the
        whole group."""
        for group in alternatives:
            if any(option in stronger for option in group):
                self._texts = {option: text for option, text in self._texts.items() if option not in group}
        self._texts.update(stronger._texts)


def read_variables(
    variables: Mapping[str, Option[Any]], environ: Mapping[str, str], given: GivenOptions
) -> GivenOptions:
    """The options that these variables set, apart from those in `given`. Raises InvalidRequest.

    Of two variables for one option, the later one wins.
    """
    options = GivenOptions()
    for variable, option in variables.items():
        text = environ.get(variable)
        if not text or option in given:
            continue
        if option.refusal and not option.value and not _is_on(text):
            continue  # A refused flag may be turned off.
        try:
            options.set(option, text)
        except InvalidRequest as error:
            raise InvalidRequest(f"{error.message} (from the variable {variable})") from None
    return options


class HelpRequested(Exception):
    """The user has asked for the help or the version. The message is the answer."""


HELP = flag("help", help="Print this help.")
USAGE = flag("usage", help="The same as --help.")
PRINT_VERSION = flag("version", "V", help="Print the version of Slurm whose behaviour taskd follows.")


class Command(NamedTuple):
    """The syntax of one command.

    Attributes:
        runs_program: If True, the options end at the first other word, and the rest belongs to a program.
    """

    name: str
    arguments: str
    summary: str
    options: Sequence[Option[Any]]
    runs_program: bool = False

    def parse(self, words: Sequence[str]) -> tuple[GivenOptions, list[str]]:
        """The options, and the other words. Raises InvalidRequest, HelpRequested."""
        options = GivenOptions()
        others: list[str] = []
        rest = list(reversed(words))
        while rest:
            word = rest.pop()
            if word == "--":
                break
            if word.startswith("--"):
                self._read_long(word, rest, options)
            elif word.startswith("-") and word != "-":
                self._read_short(word, rest, options)
            else:
                others.append(word)
                if self.runs_program:
                    break
        if HELP in options or USAGE in options:
            raise HelpRequested(self.help())
        if PRINT_VERSION in options:
            raise HelpRequested(VERSION)
        return options, [*others, *reversed(rest)]

    def from_environment(self, environ: Mapping[str, str], given: GivenOptions) -> GivenOptions:
        """The options that environment variables set, apart from those in `given`. Raises InvalidRequest."""
        return read_variables({option.variable: option for option in self.options if option.variable}, environ, given)

    def help(self) -> str:
        lines = [f"Usage: {self.name} [OPTION...] {self.arguments}".rstrip(), "", self.summary, ""]
        for option in self._all_options():
            if option.help:
                lines += [f"  {option.usage}", f"        {option.help}"]
        return "\n".join([*lines, "", f"Options that are refused or have no effect are listed in {REFERENCE}."])

    def _all_options(self) -> list[Option[Any]]:
        return [*self.options, HELP, USAGE, PRINT_VERSION]

    def _read_long(self, word: str, rest: list[str], options: GivenOptions) -> None:
        """Read --name or --name=value into `options`. A value in the next word is popped from the stack `rest`."""
        name, equals, text = word[2:].partition("=")
        option = self._find_long(name)
        if equals and not option.value:
            raise InvalidRequest(f"option '--{option.name}' takes no value: write --{option.name}")
        options.set(option, text if equals else _value_after(option, rest))

    def _find_long(self, name: str) -> Option[Any]:
        """The option with this long name or alias. As in Slurm, a unique prefix is enough. Raises InvalidRequest."""
        by_name = {known: option for option in self._all_options() for known in (option.name, *option.aliases)}
        if name in by_name:
            return by_name[name]
        found = {option.name: option for known, option in by_name.items() if name and known.startswith(name)}
        if len(found) == 1:
            return found.popitem()[1]
        if found:
            raise InvalidRequest(f"option '--{name}' is ambiguous: write --{' or --'.join(sorted(found))}")
        from difflib import get_close_matches

        close = get_close_matches(name, by_name, n=1, cutoff=0.7)
        advice = f"write --{close[0]}, or remove it" if close else f"remove it, or see {self.name} --help"
        raise InvalidRequest(f"unrecognized option '--{name}': {advice}")

    def _read_short(self, word: str, rest: list[str], options: GivenOptions) -> None:
        """Read one word with one or more short options, such as `-QWn4`."""
        for end, letter in enumerate(word[1:], 2):
            option = next((option for option in self._all_options() if option.short == letter), None)
            if option is None:
                raise InvalidRequest(f"unrecognized option '-{letter}' in {word}: remove it, or see {self.name} --help")
            if option.value:
                options.set(option, word[end:] or _value_after(option, rest))
                return
            options.set(option, "")


def _value_after(option: Option[Any], rest: list[str]) -> str:
    """The value of an option that has none in its own word. `rest` has the following words, the next one last."""
    if option.implied is not None:
        return option.implied
    if not option.value:
        return ""
    if not rest:
        raise InvalidRequest(f"option '--{option.name}' needs a value: write --{option.name}={option.value}")
    return rest.pop()
