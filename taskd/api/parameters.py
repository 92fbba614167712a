"""Query parameters. Each is declared once, for both parsing and the OpenAPI description."""

from collections.abc import Callable, Mapping

from msgspec import Struct

from taskd.errors import InvalidRequest
from taskd.util.formats.values import parse_duration_s

Schema = dict[str, object]

_TRUE_VALUES = frozenset({"1", "true", "yes", ""})
_FALSE_VALUES = frozenset({"0", "false", "no"})


def parse_field[Text: (str, bytes), Value](read: Callable[[Text], Value], text: Text, field: str) -> Value:
    """Return `read(text)`, converting a ValueError into an InvalidRequest for `field`."""
    try:
        return read(text)
    except ValueError as error:
        raise InvalidRequest(str(error), field=field) from None


class Parameter(Struct, frozen=True):
    """A query parameter's name and description."""

    name: str
    summary: str

    def schema(self) -> Schema:
        raise NotImplementedError


class Flag(Parameter, frozen=True):
    """A boolean parameter. An empty value means true."""

    def schema(self) -> Schema:
        return {"type": "boolean", "default": False}

    def read(self, query: Mapping[str, str]) -> bool:
        text = query.get(self.name, "0").lower()
        if text in _TRUE_VALUES:
            return True
        if text in _FALSE_VALUES:
            return False
        raise InvalidRequest(f"{text!r} is not a valid boolean: use 1 or 0", field=self.name)


class IntegerParameter(Parameter, frozen=True):
    """An integer parameter with a minimum and a maximum."""

    minimum: int
    maximum: int
    default: int | None = None

    def schema(self) -> Schema:
        schema: Schema = {"type": "integer", "minimum": self.minimum, "maximum": self.maximum}
        return schema if self.default is None else {**schema, "default": self.default}

    def read(self, query: Mapping[str, str]) -> int | None:
        """Return the integer in the query, or the default. Raises InvalidRequest."""
        text = query.get(self.name)
        if text is None:
            return self.default
        # int() is too lenient: it accepts whitespace, underscores and non-ASCII digits.
        is_number = text.isascii() and text.removeprefix("-").isdigit() and len(text) <= 20
        if not is_number or not self.minimum <= int(text) <= self.maximum:
            raise InvalidRequest(f"{text!r} is not an integer from {self.minimum} to {self.maximum}", field=self.name)
        return int(text)


class DurationParameter(Parameter, frozen=True):
    """A duration parameter: seconds, or a string such as 1m30s."""

    maximum_s: float

    def schema(self) -> Schema:
        return {"type": "string", "examples": ["30", "1m30s"], "maxLength": 64}

    def read(self, query: Mapping[str, str]) -> float | None:
        """Return the duration in seconds, or None if it is missing. Raises InvalidRequest."""
        text = query.get(self.name)
        if text is None:
            return None
        seconds = parse_field(parse_duration_s, text, self.name)
        if seconds > self.maximum_s:
            raise InvalidRequest(f"the duration must be at most {self.maximum_s:g} seconds", field=self.name)
        return seconds


class ListParameter(Parameter, frozen=True):
    """A list parameter: comma-separated, or given by repeating the field."""

    def schema(self) -> Schema:
        return {"type": "array", "items": {"type": "string"}}

    def read(self, query: Mapping[str, str]) -> tuple[str, ...]:
        """Return the items, or () if the field is missing or empty."""
        text = query.get(self.name)
        if not text:
            return ()
        return tuple(item for item in text.split(",") if item)


class ChoiceParameter(Parameter, frozen=True):
    """A parameter whose value is one of a fixed set."""

    choices: tuple[str, ...]
    default: str

    def schema(self) -> Schema:
        return {"type": "string", "enum": list(self.choices), "default": self.default}

    def read(self, query: Mapping[str, str]) -> str:
        text = query.get(self.name, self.default)
        if text not in self.choices:
            raise InvalidRequest(f"{text!r} is not one of {', '.join(self.choices)}", field=self.name)
        return text


class TextParameter(Parameter, frozen=True):
    """A short, single-line string parameter."""

    length_max: int

    def schema(self) -> Schema:
        return {"type": "string", "maxLength": self.length_max}

    def read(self, query: Mapping[str, str]) -> str:
        """Return the string, or "" if it is missing. Raises InvalidRequest."""
        text = query.get(self.name, "")
        if len(text) > self.length_max or not text.isprintable():
            raise InvalidRequest(f"the value must be at most {self.length_max} printable characters", field=self.name)
        return text
