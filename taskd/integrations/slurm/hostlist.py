"""Expands and compresses host lists with ranges, such as `lab[01-04,7],big`."""

import re
from collections.abc import Iterable
from itertools import groupby

HOSTS_MAX = 65_536
_ADVICE = "specify names and ranges, such as lab[1-4,7],big"


def expand(text: str) -> list[str]:
    """Expand a host list in order: `lab[1-2],big` becomes lab1, lab2 and big. Raises ValueError."""
    item = r"(?:[^\s,\[\]]|\[[^\[\]]*\])+"
    if re.sub(item, "", text).strip(", \t\n"):
        raise ValueError(_ADVICE)
    hosts: list[str] = []
    for pattern in re.findall(item, text):
        names = [""]
        for part in re.split(r"(\[.*?\])", pattern):
            suffixes = _expand_numbers(part[1:-1]) if part.startswith("[") else [part]
            _check_count(len(hosts) + len(names) * len(suffixes))
            names = [name + suffix for name in names for suffix in suffixes]
        hosts += names
    return hosts


def _expand_numbers(text: str) -> list[str]:
    """Expand ranges such as `08-10,15`, preserving leading zeros. Raises ValueError."""
    numbers: list[str] = []
    for part in text.split(","):
        found = re.fullmatch(r" *([0-9]{1,18})(?:-([0-9]{1,18}))? *", part)
        if found is None:
            raise ValueError(_ADVICE)
        first, last = found.groups()
        span = range(int(first), int(last or first) + 1)
        if not span:
            raise ValueError(_ADVICE)
        _check_count(len(numbers) + len(span))
        numbers += [str(number).zfill(len(first)) for number in span]
    return numbers


def _check_count(count: int) -> None:
    if count > HOSTS_MAX:
        raise ValueError(f"specify at most {HOSTS_MAX:,} hosts")


def compress(hosts: Iterable[str]) -> str:
    """Format hosts as a host list, in order, merging adjacent names that differ only in their trailing number."""
    items = []
    for (prefix, has_number), names in groupby(hosts, key=_split_prefix):
        suffixes = [name.removeprefix(prefix) for name in names]
        if has_number and len(suffixes) > 1:
            items.append(f"{prefix}[{_compress_numbers(suffixes)}]")
        else:
            items += [prefix + suffix for suffix in suffixes]
    return ",".join(items)


def _split_prefix(name: str) -> tuple[str, bool]:
    """Return the name without its trailing digits, and whether it had any."""
    prefix = name.rstrip("0123456789")
    return prefix, prefix != name


def _compress_numbers(numbers: list[str]) -> str:
    """Collapse consecutive numbers into ranges; the inverse of `_expand_numbers`."""
    runs: list[list[str]] = []
    successor = None  # the number that would continue the last run
    for number in numbers:
        if number != successor:
            runs.append([])
        run = runs[-1]
        run.append(number)
        successor = str(int(number) + 1).zfill(len(run[0]))
    return ",".join(map(_format_run, runs))


def _format_run(run: list[str]) -> str:
    if len(run) == 1:
        return run[0]
    return f"{run[0]}-{run[-1]}"
