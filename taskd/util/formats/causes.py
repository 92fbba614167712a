"""Groups failures by cause, even though each message includes the task's own file or value.

The dashboard implements the same rules in dashboard/ui/sweep/causes.js.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from taskd.util.formats.placeholders import INDEX_KEY, PARTS, path_component

VALUE_CHARS_MAX = 200  # A command's error message is never longer.
COMPARED_MAX = 10  # Each message is compared with this many of the most frequent causes.

_TOKEN = re.compile(r"0x[0-9a-f]+|[0-9]+(?:\.[0-9]+)?|[A-Za-z]+|.", re.DOTALL)
# Addresses, amounts, times and PIDs differ in each run. Short integers are often codes, so they are kept.
_INCIDENTAL = re.compile(r"0x[0-9a-f]+|[0-9]+(?:[.:,][0-9]+)+|[0-9]{4,}")
_PADDING = re.compile(r"(?<![0-9.])0+(?=[0-9])")  # A program may write the value 7 as 007.
_PLACEHOLDER = re.compile(r"\{[#\w.]+\}")


def placeholder_values(parameters: Mapping[str, str], index: int | None) -> dict[str, str]:
    """Map placeholders to the array task's values that its error message may contain.

    For example, video=a.mp4 gives "a.mp4" for "{video}" and "a" for "{video.stem}".
    """
    values = {}
    for name, value in parameters.items():
        values[f"{{{name}}}"] = value
        values |= {f"{{{name}.{part}}}": path_component(value, part) for part in PARTS}
        values[f"{{{name}.base}}"] = path_component(value, "name").partition(".")[0]  # S1 for S1.fastq.gz
    if index is not None:
        values[f"{{{INDEX_KEY}}}"] = str(index)
    return {placeholder: value for placeholder, value in values.items() if len(value) <= VALUE_CHARS_MAX}


def derive_causes(failures: Sequence[tuple[str, Mapping[str, str]]]) -> list[str]:
    """Return each failure's cause: its message with placeholders for the task's values, as in "{video}: no such file".

    Each failure is a message and its task's `placeholder_values`. If all messages of a cause are equal, the cause is
    that message.
    """
    templates = [_to_template(message, values) for message, values in failures]
    # A value can appear in a message by coincidence, like seed=2 in "Errno 2". A frequent template that also matches is
    # therefore preferred to the message's own.
    votes = Counter(templates) | Counter(_mask_incidental_numbers(message) for message, _ in failures)
    frequent = [template for template, _ in votes.most_common(COMPARED_MAX)]
    messages = defaultdict[str, set[str]](set)
    for position, (message, values) in enumerate(failures):
        templates[position] = next(
            (it for it in frequent if _matches_template(it, message, values)), templates[position]
        )
        messages[templates[position]].add(message)
    return [template if len(messages[template]) > 1 else min(messages[template]) for template in templates]


def _to_template(message: str, values: Mapping[str, str]) -> str:
    """Normalize a failure message, so that the tasks of a sweep can be grouped by cause.

    `values` maps each placeholder to the task's value, which it replaces in the message.
    """
    delimited = _delimit_tokens(message)
    for placeholder, value in sorted(values.items(), key=lambda pair: -len(pair[1])):
        if value.strip("./ ") and value in message:
            delimited = delimited.replace(_delimit_tokens(value), placeholder)
    return _mask_incidental_numbers(delimited.replace("\0", ""))


def _delimit_tokens(text: str) -> str:
    """Put a delimiter around each word and number, so that "1" does not match within "12"."""
    return "\0" + "\0\0".join(_TOKEN.findall(_PADDING.sub("", text))) + "\0"


def _matches_template(template: str, message: str, values: Mapping[str, str]) -> bool:
    """Whether the template, filled with these values, gives this message, apart from incidental numbers."""
    filled = _PLACEHOLDER.sub(lambda match: values.get(match[0], match[0]), template)
    return _mask_incidental_numbers(filled) == _mask_incidental_numbers(message)


def _mask_incidental_numbers(text: str) -> str:
    """Strip leading zeros, and replace numbers that differ in each run, such as times and addresses, with "…"."""
    return _INCIDENTAL.sub("…", _PADDING.sub("", text))
