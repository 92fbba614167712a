"""Finds old local files that a fetch left mixed in with newer results.

A program may replace its whole output directory. If the old directory was not sent, taskd cannot know that, and the
old files remain. They are only reported, because users also collect several runs in one directory.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile

from taskd.client.files.file_sets import is_never_sent
from taskd.files.patterns import expand_braces, is_literal, matches, may_contain_match, split_parents


def literal_prefixes(patterns: Iterable[str]) -> set[str]:
    """Return the output directories that fetch patterns cover: each one's path before its first wildcard.

    For example, `out/*.csv` gives `out`. A prefix may also be a file. One that is only `.` or `..` is omitted.
    """
    prefixes = set()
    for pattern in expand_braces(patterns):
        parents, rest = split_parents(pattern)
        if rest and (literal := list(takewhile(is_literal, rest.split("/")))):
            prefixes.add("/".join([".."] * parents + literal))
    return prefixes


def matching_files(name: str, patterns: Sequence[str], to_local_path: Callable[[str], str]) -> Iterator[str]:
    """Yield the names of the local files below the directory `name` that match the patterns, in order.

    Caches and git's files, such as `.gitkeep`, are skipped.
    """
    entries = []
    with suppress(OSError), os.scandir(to_local_path(name)) as scan:
        entries = sorted(scan, key=lambda entry: entry.name)
    for entry in entries:
        child = f"{name}/{entry.name}"
        is_directory = entry.is_dir(follow_symlinks=False)
        if entry.name.startswith(".git") or is_never_sent(entry.path, may_be_directory=is_directory):
            continue
        if not is_directory:
            if matches(child, patterns):
                yield child
        elif matches(child, patterns) or may_contain_match(child, patterns):
            yield from matching_files(child, patterns, to_local_path)
