"""Packs the per-task files of an array: the paths in `send` that have placeholders, such as `{video}`.

Each path becomes a tar archive. Small archives are concatenated into one stored file, and each array task unpacks only
those at its offsets. See docs/decisions/0048-content-addressed-tar-archives.md.
"""

import json
import os
import posixpath
import re
import zlib
from binascii import a2b_base64
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from taskd.client.draft import ArrayField
from taskd.client.files.archives import Archives
from taskd.client.files.file_sets import FileSet, Source, total_size
from taskd.client.files.parts import LARGE_BYTES
from taskd.errors import InvalidRequest
from taskd.files.archive import HashingWriter, Member, Sink, write
from taskd.files.tar import BLOCK_BYTES
from taskd.schema.tasks import PER_TASK_PATHS_MAX
from taskd.util.formats.limits import ARRAY_TASKS_MAX
from taskd.util.formats.placeholders import Placeholders, fill_item

HEADERS_BYTES = 6 * BLOCK_BYTES  # approximate overhead of a single-file archive
# Groups grow to keep the number of stored files near this. At most twice as many result, which the API allows.
ARCHIVES_TARGET_MAX = 4000
_RANGE = re.compile(r" *([0-9]{1,8})(?:-([0-9]{1,8}))? *(?::0*([1-9][0-9]{0,7}) *)?")


class PerTaskPaths(NamedTuple):
    """The per-task paths of an array."""

    templates: Sequence[str] = ()  # as the user specified them
    paths: Sequence[str] = ()  # the expanded templates, deduplicated


def find_paths(send: Sequence[str], array: ArrayField) -> PerTaskPaths:
    """Expand the paths in `send` that have placeholders, once per array task. Raises InvalidRequest."""
    names = array.get("names", ())
    fill = _make_filler(names)
    dummy_item = [""] * len(names) if names else ""
    # A path has a placeholder if filling in dummy values changes it.
    templates = [path for path in dict.fromkeys(send) if fill(path, 0, dummy_item) != path]
    if not templates:
        return PerTaskPaths()
    paths: dict[str, None] = {}
    for index, item in indexed_items(array):
        paths |= dict.fromkeys(fill(template, index, item) for template in templates)
        if len(paths) > PER_TASK_PATHS_MAX:
            raise InvalidRequest(
                f"a sweep can send at most {PER_TASK_PATHS_MAX:,} per-task files: split it into several sweeps"
            )
    for path in paths:
        _check_path(path)
    return PerTaskPaths(templates, list(paths))


def expand_for_first_task(args: Sequence[str], array: ArrayField) -> list[str]:
    """Fill placeholders such as `{lr}` in `args` with the first array task's values. Raises InvalidRequest."""
    fill = _make_filler(array.get("names", ()))
    first = next(indexed_items(array), None)
    if first is None:
        return list(args)
    index, item = first
    return [fill(arg, index, item) for arg in args]


def _make_filler(names: Sequence[str]) -> Callable[[str, int, Any], str]:
    """Return `fill(template, index, item)`, which expands the placeholders in a string for one array task.

    `names` are the array's named parameters, and `item` has one value for each. Without names, `item` replaces `{}`.
    """
    placeholders = Placeholders(names)

    def fill(template: str, index: int, item: Any) -> str:
        if names:
            return placeholders.fill(template, dict(zip(names, item, strict=True)), index)
        return fill_item(template, index, str(item))

    return fill


def indexed_items(array: ArrayField) -> Iterator[tuple[int, Any]]:
    """Yield (index, item) for each array task."""
    if "numbers" in array:
        return ((index, index) for index in _parse_indexes(str(array["numbers"])))
    unpacked = (item for block in array.get("packed", ()) for item in json.loads(zlib.decompress(a2b_base64(block))))
    return enumerate(array.get("items", unpacked), 1)


def _parse_indexes(text: str) -> Iterator[int]:
    """Yield the indexes in a list of ranges, such as "1-400,500". Raises InvalidRequest."""
    for part in text.split(","):
        indexes = _parse_range(part)
        if not 0 < len(indexes) <= ARRAY_TASKS_MAX:
            raise InvalidRequest(f"{part[:40]!r} is not a range of at most {ARRAY_TASKS_MAX:,} numbers, such as 1-400")
        yield from indexes


def _parse_range(text: str) -> range:
    """Parse "7", "1-400" or "0-100:10". Any other text gives an empty range."""
    match = _RANGE.fullmatch(text)
    if match is None:
        return range(0)
    first, last, step = match.groups()
    stop = int(last or first) + 1
    return range(int(first), stop, int(step or 1))


def _check_path(path: str) -> None:
    """Raise InvalidRequest unless a per-task path is relative and points below the working directory."""
    if os.path.isabs(path) or os.path.splitdrive(path)[0] or ".." in path.replace(os.sep, "/").split("/"):
        raise InvalidRequest(
            f"{path} cannot keep its path on the worker, because it is absolute or contains '..': "
            "change to a directory above the files, and use paths relative to it"
        )
    if posixpath.normpath(path) == ".":
        raise InvalidRequest(
            f"a task would receive the whole directory {path!r}: to send it to all tasks, pass --send ."
        )


class PerTaskFiles:
    """The files at an array's per-task paths. Methods raise InvalidRequest and OSError.

    Args:
        requested: The per-task paths.
        directory: The local directory that the paths are relative to.
        start: The corresponding directory within the task's directory.
    """

    def __init__(self, requested: PerTaskPaths, directory: str, start: str) -> None:
        self.requested = requested
        self._sets: dict[str, FileSet] = {}  # by path
        # Names to exclude from the shared files. A symlink to a directory would block the files below it.
        self.reserved_names: set[str] = set()
        for path in requested.paths:
            name = posixpath.normpath(posixpath.join(start, path))
            self._sets[path] = FileSet()
            self._sets[path].add(Source(os.path.join(directory, path), name))
            self.reserved_names.add(name)
        for inner in {posixpath.dirname(path) for path in requested.paths}:
            for parent in map(str, (PurePosixPath(inner), *PurePosixPath(inner).parents)):
                if parent != "." and os.path.islink(os.path.join(directory, parent)):
                    self.reserved_names.add(posixpath.join(start, parent))

    @property
    def files(self) -> list[Member]:
        return [member for file_set in self._sets.values() for member in file_set.files]

    def exclude_shared(self, shared_files: FileSet, data_links: Collection[str]) -> None:
        """Drop the per-task files that are also in `shared_files`, which every task of the array gets anyway.

        Raises InvalidRequest if two different files have the same name, or a file is under one of the --data paths in
        `data_links`.
        """
        for file_set in self._sets.values():
            for member in file_set.files:
                if any(f"{member.name}/".startswith(f"{link}/") for link in data_links):
                    raise InvalidRequest(f"{member.name} is in both --data and --send: specify it only once")
                other = shared_files.members.get(member.name)
                if other is None:
                    continue
                if other.path != member.path:
                    raise InvalidRequest(
                        f"{other.path} and {member.path} would both be sent as {member.name!r}: rename one"
                    )
                del file_set.members[member.name]

    def add_archives(self, archives: Archives) -> dict[str, dict[str, int]]:
        """Add the per-task files to `archives`, and return the `per_task_archives` API field.

        Small archives are concatenated into one stored file. The field maps each stored file's name to the offsets of
        its archives, by path.
        """
        members_by_path = {path: list(file_set.members.values()) for path, file_set in self._sets.items()}
        sizes = {path: total_size(members) + HEADERS_BYTES for path, members in members_by_path.items()}
        groups = list(_group_paths(sizes))
        archives.reserve(len(groups))
        offsets_by_archive: dict[str, dict[str, int]] = {}
        for paths in groups:
            if len(paths) == 1:
                name = archives.add_files(paths[0], members_by_path[paths[0]])
                offsets = {paths[0]: 0}
            else:
                joined = _ConcatenatedArchives({path: members_by_path[path] for path in paths})
                name = archives.add(f"a file from {paths[0]} to {paths[-1]}", joined.write)
                offsets = joined.offsets
            offsets_by_archive.setdefault(name, {}).update(offsets)
        return offsets_by_archive


def _group_paths(sizes: Mapping[str, int]) -> Iterator[list[str]]:
    """Group consecutive paths by size in bytes. Each group becomes one stored file; a large path gets its own."""
    group_bytes_max = max(LARGE_BYTES, sum(sizes.values()) // ARCHIVES_TARGET_MAX)
    group: list[str] = []
    group_bytes = 0
    for path, size in sizes.items():
        if group and group_bytes + size > group_bytes_max:
            yield group
            group = []
            group_bytes = 0
        group.append(path)
        group_bytes += size
    if group:
        yield group


class _ConcatenatedArchives:
    def __init__(self, members_by_path: Mapping[str, Sequence[Member]]) -> None:
        self.offsets: dict[str, int] = {}  # by path; set by the first call of `write`
        self._members_by_path = members_by_path

    def write(self, file: Sink) -> None:
        """Write the archives, and record their offsets. This runs once for the hash, and again for each upload.

        Raises OSError, and InvalidRequest if the offsets differ from those of the first call.
        """
        counter = HashingWriter(file)
        previous = ""
        for path, members in self._members_by_path.items():
            if self.offsets.setdefault(path, counter.bytes) != counter.bytes:
                raise InvalidRequest(f"{previous} changed while it was being sent: try again")
            write(members, counter)
            previous = path
