"""Rewrites msgspec error messages so that they do not mention Python types."""

import re

from taskd.util.formats import placeholders
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN

_TYPES = {
    "str": "text",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "null": "null",
    "array": "a list",
    "object": "an object",
    "bytes": "text in base64",
}
_PATTERNS = {  # Descriptions of the regular expressions in tasks.py.
    "^https?://": "begin with http:// or https://",
    f"^{ARCHIVE_NAME_PATTERN}$": "be a SHA-256",
    f"^{placeholders.NAME_PATTERN}$": "be a name of letters, digits, _ and . that begins with a letter",
    "^/": "be an absolute path",
    "^3[.][0-9]{1,2}$": 'be a Python version such as "3.11"',
    "^([0-9][.][0-9]{1,3})?$": 'be a glibc version such as "2.28"',
    "^[a-z0-9_]{1,20}$": 'be a CPU architecture such as "x86_64"',
    "^[A-Za-z0-9._-]*$": "be the name of a Python package",
    "^[A-Za-z0-9.!+_-]*$": "be the version of a Python package",
}
_UNITS = {"str": "characters", "array": "items", "object": "entries"}
_BOUNDS = {">=": "at least", "<=": "at most", ">": "more than", "<": "less than"}

_GOT = re.compile(r"Expected `(?P<wanted>[^`]+)`, got `(?P<got>[^`]+)`")
_LENGTH = re.compile(r"Expected `(?P<type>\w+)` of length (?P<sign>[<>]=) (?P<bound>\d+)")
_RANGE = re.compile(r"Expected `(?P<type>\w+)` (?P<sign>[<>]=?) (?P<bound>[-+.\de]+)")
_MATCHING = re.compile(r"Expected `str` matching regex '(?P<pattern>.*)'", re.DOTALL)
_ENUM = re.compile(r"Invalid enum value (?P<value>.+)", re.DOTALL)
NAMED_FIELD = re.compile(r"Object (?P<problem>contains unknown|missing required) field `(?P<name>.*)`", re.DOTALL)


def humanize_message(message: str) -> str:
    """Rewrite a msgspec message (without its trailing location) for users. Unrecognized messages are unchanged."""
    if found := _GOT.fullmatch(message):
        expected = found["wanted"]
        got = found["got"]
        is_fraction = got == "float" and "int" in expected
        return f"must be {_type_names(expected)}, not {'a fraction' if is_fraction else _type_names(got)}"
    if found := _LENGTH.fullmatch(message):
        bound = found["bound"]
        unit = _UNITS.get(found["type"], "items")
        if (found["sign"], bound) == (">=", "1"):
            return "must not be empty"
        return f"must have {_BOUNDS[found['sign']]} {int(bound):,} {unit}"
    if found := _RANGE.fullmatch(message):
        return f"must be {_type_names(found['type'])} of {_BOUNDS[found['sign']]} {_format_number(found['bound'])}"
    if found := _MATCHING.fullmatch(message):
        return f"must {_PATTERNS.get(found['pattern'], 'match ' + found['pattern'])}"
    if found := _ENUM.fullmatch(message):
        return f"{found['value']} is not one of the allowed values"
    if found := NAMED_FIELD.fullmatch(message):
        is_unknown = found["problem"] == "contains unknown"
        name = found["name"]
        return f"unknown field {name}" if is_unknown else f"the field {name} is missing"
    return message


def _type_names(types: str) -> str:
    """Describe a union of Python types for users: `str | null` becomes "text or null"."""
    return " or ".join(_TYPES.get(name.strip(), name.strip()) for name in types.split("|"))


def _format_number(text: str) -> str:
    return f"{float(text):,.15g}"
