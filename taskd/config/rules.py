"""Rules for setting values: how each kind is parsed, range-checked and described in errors.

Text values (from the environment or flags) look like TOML without quotes. Lists are comma-separated, and tables are
lists of name=value.
"""

import difflib
import os.path
import re
from collections.abc import Callable, Iterable
from typing import Any

from msgspec import Struct

from taskd.util.formats.sizes import format_size, parse_size_bytes
from taskd.util.formats.urls import is_http_url
from taskd.util.formats.values import format_duration, parse_duration_s

PATH_BYTES_MAX = 4095  # Linux's PATH_MAX, without the terminating NUL.
TABLE_NAMES_MAX = 64
# Every cluster key contains this text. If a user passes a key instead of a key file path, errors must not show the key.
KEY_MARKER = "-key-v1:"
_BOOLEANS = {**dict.fromkeys(("true", "yes", "on", "1"), True), **dict.fromkeys(("false", "no", "off", "0"), False)}
_ADDRESS = re.compile(r"(?:\[(?P<ip6>[0-9A-Fa-f:.]+(?:%[\w.-]+)?)\]|(?P<host>[^\s:\[\]/]*))(?::(?P<port>[0-9]{1,5}))?")


class Rule(Struct, frozen=True):
    """Parses and validates one kind of value.

    `allowed` completes a sentence that starts with "must be". `read` converts a TOML value. `from_text` converts text
    from the environment or the command line to a TOML value. Both raise ValueError for an invalid value, and that
    error's message, if any, is appended to `allowed`.
    """

    allowed: str
    read: Callable[[Any], Any]
    from_text: Callable[[str], Any] = str.strip


def boolean() -> Rule:
    def read(value: object) -> bool:
        if not isinstance(value, bool):
            raise ValueError
        return value

    return Rule("true or false", read, lambda text: _BOOLEANS.get(text.strip().lower()))


def integer(minimum: int, maximum: int) -> Rule:
    allowed = f"an integer from {minimum} " + (f"to {maximum:_}" if maximum < 1 << 62 else "up")
    return _number_in_range(minimum, maximum, int, allowed, int)


def number(minimum: float, maximum: float, unit: str = "") -> Rule:
    unit = f" of {unit}" if unit else ""
    return _number_in_range(minimum, maximum, float, f"a number{unit} from {minimum:.15g} to {maximum:.15g}", float)


def duration(minimum_s: float, maximum_s: float) -> Rule:
    """Return a rule for a duration, parsed to seconds."""
    allowed = f'a duration such as "7d" or "1h30m", or seconds, from {format_duration(minimum_s)} to '
    return _number_in_range(
        minimum_s, maximum_s, float, allowed + format_duration(maximum_s), parse_duration_s, has_unit=True
    )


def size(minimum: int, maximum: int) -> Rule:
    """Return a rule for a size, parsed to bytes."""
    allowed = f'a size such as "512MiB" or "2GiB", or bytes, from {format_size(minimum)} to {format_size(maximum)}'
    return _number_in_range(minimum, maximum, int, allowed, parse_size_bytes, has_unit=True)


def _number_in_range(
    minimum: float,
    maximum: float,
    number_type: type[float],
    allowed: str,
    parse: Callable[[str], float],
    *,
    has_unit: bool = False,
) -> Rule:
    """Return a rule for a number in a range. With `has_unit`, the TOML value can also be a string such as "7d"."""

    def from_text(text: str) -> float:
        try:
            return parse(text)
        except ValueError:
            raise ValueError from None  # No message needed: `allowed` explains enough.

    def read(value: Any) -> Any:
        parsed = from_text(value) if has_unit and isinstance(value, str) else value
        # NaN fails the range check, so it is rejected too.
        if isinstance(parsed, bool) or not isinstance(parsed, int | number_type) or not minimum <= parsed <= maximum:
            raise ValueError
        return number_type(parsed)

    return Rule(allowed, read, from_text)


def one_of(*choices: str) -> Rule:
    def read(value: object) -> str:
        if value not in choices:
            raise ValueError(did_you_mean(str(value), choices))
        return str(value)

    return Rule("one of " + ", ".join(choices), read)


def text(pattern: str, description: str) -> Rule:
    """Return a rule for a string that fully matches `pattern`. `description` explains the format to users."""

    def read(value: object) -> str:
        if not isinstance(value, str) or re.fullmatch(pattern, value) is None:
            raise ValueError
        return value

    return Rule(description, read)


def printable(chars_max: int) -> Rule:
    """Return a rule for a single line of printable text."""

    def read(value: object) -> str:
        if not isinstance(value, str) or len(value) > chars_max or not value.isprintable():
            raise ValueError
        return value

    return Rule(f"printable text of at most {chars_max} characters on one line", read)


def file_path() -> Rule:
    """Return a rule for a path (empty: the default). Text values may be relative to the working directory."""

    def read(value: object) -> str:
        if not isinstance(value, str):
            raise ValueError
        if KEY_MARKER in value:
            raise ValueError(
                "this is the key itself, not a path: put it in a file with mode 0600 and specify that file"
            )
        if not value:
            return ""
        path = os.path.expanduser(value)
        if not os.path.isabs(path) or "\0" in path or len(os.fsencode(path)) > PATH_BYTES_MAX:
            raise ValueError
        return os.path.normpath(path)

    def from_text(text: str) -> str:
        is_relative = text and not text.startswith(("/", "~/")) and KEY_MARKER not in text
        return os.path.abspath(text) if is_relative else text

    return Rule('an absolute path, or one that begins with "~/"', read, from_text)


def http_url() -> Rule:
    """Return the validation rule for a setting that must be one HTTP URL, not a comma-separated list."""

    def read(value: object) -> str:
        if not isinstance(value, str) or not is_http_url(value) or re.match(r"[^?]*,https?://", value):
            raise ValueError
        return value

    return Rule('a URL such as "http://127.0.0.1:8765/execute"', read)


def file_mode() -> Rule:
    """Return a rule for octal file permissions that include owner read and write."""

    def read(value: object) -> int:
        if not isinstance(value, str) or re.fullmatch("0?[67][0-7]{2}", value) is None:
            raise ValueError
        return int(value, 8)

    return Rule('octal permissions in quotes such as "0660", with read and write for the owner', read)


def address(port_default: int, *, is_listen: bool = False) -> Rule:
    """Return a rule for HOST:PORT. With `is_listen`, the host is optional (all addresses) and port 0 means any port."""

    def read(value: object) -> str:
        parsed = _ADDRESS.fullmatch(value) if isinstance(value, str) else None
        if not value or parsed is None:
            raise ValueError
        host = f"[{parsed['ip6']}]" if parsed["ip6"] else parsed["host"]
        port = port_default if parsed["port"] is None else int(parsed["port"])
        if port > 65535 or len(host) > 255:
            raise ValueError
        has_wildcard = not host or port == 0
        if has_wildcard and not is_listen:
            raise ValueError
        return f"{host}:{port}"

    listen_forms = "HOST or :PORT, IPv6 in brackets, port 0 for any free one"
    return Rule(f"HOST:PORT, {listen_forms}" if is_listen else "HOST:PORT or HOST, IPv6 in brackets", read)


def list_of(item: Rule, items_max: int = 64, *, keeps_duplicates: bool = False) -> Rule:
    """Return a rule for a list. Duplicates are removed unless `keeps_duplicates` is set, as for an argv."""

    def read(value: object) -> tuple[Any, ...]:
        if not isinstance(value, list | tuple):
            raise ValueError
        items = [_read_item(item.read, part, str(part)) for part in value]
        unique = tuple(items if keeps_duplicates else dict.fromkeys(items))
        if len(unique) > items_max:
            raise ValueError
        return unique

    def from_text(text: str) -> list[Any]:
        return [_read_item(item.from_text, part, part) for part in _split(text)]

    return Rule(f"a list of at most {items_max}, each {item.allowed}", read, from_text)


def one_or_list(one: Rule, many: Rule) -> Rule:
    """Return a rule for either a single value or a list. Text is parsed as a list if it contains a comma."""

    def read(value: object) -> Any:
        return (many if isinstance(value, list | tuple) else one).read(value)

    def from_text(text: str) -> Any:
        return (many if "," in text else one).from_text(text)

    return Rule(f"{one.allowed}, or {many.allowed}", read, from_text)


def table_of(item: Rule, names: Rule, reserved: tuple[str, ...] = ()) -> Rule:
    """Return a rule for a TOML table. Names in `reserved` are rejected, because they are separate settings."""

    def read(value: object) -> dict[str, Any]:
        if not isinstance(value, dict) or len(value) > TABLE_NAMES_MAX:
            raise ValueError
        for name in value:
            if name in reserved:
                raise ValueError(f"{name} is not allowed in this table, because it is a separate setting")
            _read_item(names.read, name, name)
        return {name: _read_item(item.read, part, name) for name, part in value.items()}

    def from_text(text: str) -> dict[str, Any]:
        table = {}
        for part in _split(text):
            name, equals, rest = part.partition("=")
            if not equals:
                raise ValueError(f"{part!r} is not name=value")
            table[name.strip()] = _read_item(item.from_text, rest, name)
        return table

    allowed = f"a table of at most {TABLE_NAMES_MAX}, each name {names.allowed}, each value {item.allowed}"
    return Rule(allowed, read, from_text)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a hint suggesting the closest known word, or an empty string if none is similar."""
    matches = difflib.get_close_matches(word.lower(), list(known), n=1)
    return f"did you mean {matches[0]}?" if matches else ""


def _split(text: str) -> list[str]:
    return [part for part in (part.strip() for part in text.split(",")) if part]


def _read_item(read: Callable[[Any], Any], value: object, name: str) -> Any:
    """Parse one item of a list or table, identifying the item in any error."""
    try:
        return read(value)
    except ValueError as error:
        raise ValueError(f"{name!r} is invalid" + (f": {error}" if str(error) else "")) from None
