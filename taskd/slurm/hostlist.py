"""Lists of hosts with ranges, such as `lab[01-04,7],big`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby

HOSTS_MAX = 65_536
_ADVICE = "write names and ranges, such as lab[1-4,7],big"


def expand(text: str) -> list[str]:
    """All names, in order. Raises ValueError."""
    item = r"(?:[^\s,\[\]]|\[[^\[\]]*\])+"
    if re.sub(item, "", text).strip(", \t\n"):
        raise ValueError(_ADVICE)
    hosts: list[str] = []
    for pattern in re.findall(item, text):
        names = [""]
        for part in re.split(r"(\[.*?\])", pattern):
            endings = _numbers(part[1:-1]) if part.startswith("[") else [part]
            _check_count(len(hosts) + len(names) * len(endings))
            names = [name + ending for name in names for ending in endings]
        hosts += names
    return hosts


def _numbers(text: str) -> list[str]:
    numbers: list[str] = []
    for part in text.split(","):
        found = re.fullmatch(r" *([0-9]{1,18})(?:-([0-9]{1,18}))? *", part)
        if found is None or int(found[2] or found[1]) < int(found[1]):
            raise ValueError(_ADVICE)
        span = range(int(found[1]), int(found[2] or found[1]) + 1)
        _check_count(len(numbers) + len(span))
        numbers += [str(number).zfill(len(found[1])) for number in span]
    return numbers


def _check_count(count: int) -> None:
    if count > HOSTS_MAX:
        raise ValueError(f"name at most {HOSTS_MAX:,} hosts")


def compress(hosts: Iterable[str]) -> str:
    """The same names in the same order, with ranges for neighbours that differ only in their last number."""
    items = []
    for (prefix, has_number), names in groupby(hosts, key=_prefix):
        endings = [name.removeprefix(prefix) for name in names]
        if has_number and len(endings) > 1:
            items.append(f"{prefix}[{_ranges(endings)}]")
        else:
            items += [prefix + ending for ending in endings]
    return ",".join(items)


def _prefix(name: str) -> tuple[str, bool]:
    prefix = name.rstrip("0123456789")
    return prefix, prefix != name


def _ranges(numbers: list[str]) -> str:
    runs: list[list[str]] = []
    for number in numbers:
        if runs and number == str(int(runs[-1][-1]) + 1).zfill(len(runs[-1][0])):
            runs[-1].append(number)
        else:
            runs.append([number])
    return ",".join(run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
