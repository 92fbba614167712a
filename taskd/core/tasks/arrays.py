"""Arrays: the IDs, indexes, items and specs of array tasks.

An array's ID has UUID version 8 and cannot be guessed. Its tasks' IDs are derived from it and their indexes, so every
leader writes the same tasks. Clients can only choose version 7 IDs, so no client can take an array task's ID.

    array       48 bits time | version 8 | 0 | 49 bits digest | 24 more bits of it
    array task  the same     | version 8 | 1 | the same       | its index
"""

import zlib
from bisect import bisect_right
from collections.abc import Iterator
from functools import cached_property, partial
from itertools import accumulate

import msgspec
from msgspec.structs import replace

from taskd.core.tasks.job_numbers import later_job_number
from taskd.core.tasks.spec import ArraySpec, ArrayTask, TaskSpec
from taskd.protocol.messages import id_text
from taskd.util.formats.placeholders import Placeholders, escape_glob, fill_item, format_parameters

ARRAY_INDEX_MAX = (1 << 24) - 1
NAME_CHARS_MAX = 255
SHORT_ID_CHARS = 8
BLOCK_ITEMS = 1000
BLOCK_BYTES_MAX = 1 << 20  # The decompressed size of one block of items.

ARRAY_PREFIX_BYTES = 13  # The length of the ID prefix shared by an array's tasks.
KIND_OFFSET = 6  # The byte of an ID that distinguishes arrays and array tasks from other tasks.
_KIND = 0xF8  # The bits of that byte that hold the kind.
_ARRAY = 0x80
_ARRAY_TASK = 0x88
ARRAY_KINDS = range(_ARRAY, _ARRAY + 8)  # The three low bits belong to the digest.
ARRAY_TASK_KINDS = range(_ARRAY_TASK, _ARRAY_TASK + 8)
_VARIANT = 0b10 << 62

_NO_TIME = TaskSpec("").not_before_utc  # The encoder omits a default only if it is the same object.
_read_block = msgspec.json.Decoder(list[msgspec.Raw]).decode
_read_text = msgspec.json.Decoder(str).decode
_read_values = msgspec.json.Decoder(list[str]).decode
_read_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode_json = msgspec.json.Encoder().encode


# -- IDs ---------------------------------------------------------------------------------------------------------------


def array_id(submission_id: bytes, digest: bytes) -> bytes:
    """Derive an array's ID. `digest` is 16 bytes that only schedulers can compute from `submission_id`."""
    digest_bits = int.from_bytes(digest)
    high = int.from_bytes(submission_id[:6]) << 16 | _ARRAY << 8 | digest_bits & 0x7FF
    return (high << 64 | _VARIANT | digest_bits >> 11 & ~(0b11 << 62) & (1 << 64) - 1).to_bytes(16)


def is_array(task_id: bytes) -> bool:
    return task_id[KIND_OFFSET] & _KIND == _ARRAY


def is_array_task(task_id: bytes) -> bool:
    return task_id[KIND_OFFSET] & _KIND == _ARRAY_TASK


def array_task_id_prefix(task_id: bytes) -> bytes:
    """Return the ID prefix shared by an array's tasks, given the ID of the array or of one of its tasks."""
    kind = task_id[KIND_OFFSET] | _ARRAY_TASK
    return task_id[:KIND_OFFSET] + bytes((kind,)) + task_id[KIND_OFFSET + 1 : ARRAY_PREFIX_BYTES]


def array_id_prefix(task_id: bytes) -> bytes:
    """Return the ID prefix of the array that an array task belongs to. No other task has this prefix."""
    kind = task_id[KIND_OFFSET] & ~_ARRAY_TASK | _ARRAY
    return task_id[:KIND_OFFSET] + bytes((kind,)) + task_id[KIND_OFFSET + 1 : ARRAY_PREFIX_BYTES]


def array_task_id(array: bytes, index: int) -> bytes:
    return array_task_id_prefix(array) + index.to_bytes(3)


def array_task_index(task_id: bytes) -> int:
    return int.from_bytes(task_id[ARRAY_PREFIX_BYTES:])


def short_id(task_id: bytes) -> str:
    """Return the ID suffix that commands accept. An array task keeps its full ID, because its suffix is not unique."""
    return id_text(task_id) if is_array_task(task_id) else id_text(task_id)[-SHORT_ID_CHARS:]


# -- Indexes -----------------------------------------------------------------------------------------------------------


def array_size(array: ArraySpec) -> int:
    return sum(last - first + 1 for first, last in array.index_ranges)


def indexes_from(array: ArraySpec, start: int) -> Iterator[int]:
    """Yield an array's indexes, from `start` onward."""
    for first, last in array.index_ranges:
        if last >= start:
            yield from range(max(first, start), last + 1)


def has_index(array: ArraySpec, index: int) -> bool:
    ranges_started = bisect_right(array.index_ranges, (index, ARRAY_INDEX_MAX + 1))  # ranges that start at or below it
    if ranges_started == 0:
        return False
    _, last = array.index_ranges[ranges_started - 1]
    return index <= last


# -- Array tasks -------------------------------------------------------------------------------------------------------


class ArrayTaskBuilder:
    """Builds the specs of an array's tasks by expanding placeholders.

    In arguments, `fetch` and the name, `{}` stands for the item and `{#}` for the index. `{{}}` and `{{#}}` are escapes
    for the literal braces.

    Without items, the index is also the item, and a param that is exactly `"{}"` becomes the index. A handler's item is
    an object that is merged over the common params. An array with named parameters has different placeholders, which
    also work in environment variables: see placeholders.py.
    """

    def __init__(self, array: bytes, spec: TaskSpec) -> None:
        assert spec.array is not None
        self._array = array
        self._item_blocks = spec.array.items
        self._ranges = spec.array.index_ranges
        self._template = replace(spec, array=None, not_before_utc=_NO_TIME, delay_s=_NO_TIME, retry_of=b"", notify=None)
        fetch = spec.files.fetch if spec.files is not None else ()
        self._has_placeholders = any("{" in text for text in (spec.name, spec.shell, *spec.argv, *fetch))
        self._parameter_names = spec.array.names
        self._send_paths = spec.array.send
        self._archives = spec.array.archives
        self._inherited = spec.array.inherited
        self._cached_block: list[msgspec.Raw] = []  # the most recently unpacked block
        self._cached_block_index: int | None = None

    def spec(self, index: int) -> TaskSpec:
        """Build the spec of the array task with this index. Raises ValueError if its item cannot be read."""
        spec = self._spec_with_parameters(index) if self._parameter_names else self._spec_with_item(index)
        if self._send_paths and spec.files is not None:
            spec = replace(spec, files=replace(spec.files, per_task=self.per_task_archives(index)))
        if index in self._inherited and spec.files is not None:
            spec = replace(spec, files=replace(spec.files, inherited=self._inherited[index]))
        return spec

    def per_task_archives(self, index: int) -> tuple[tuple[str, int], ...]:
        """Return (archive name, byte offset) for each input file that is specific to the array task with this index.

        Raises ValueError if the task's item cannot be read, or if one of its files is not in any archive.
        """
        if self._parameter_names:
            values = self.parameters(index)
            paths = [self._placeholders.fill(template, values, index) for template in self._send_paths]
        else:
            item = _read_text(self._item(index)) if self._item_blocks else str(index)
            paths = [fill_item(template, index, item) for template in self._send_paths]
        for path in paths:
            if path not in self._archive_by_path:
                raise ValueError(f"task {index} needs {path[:NAME_CHARS_MAX]!r}, which is not in any archive")
        return tuple(dict.fromkeys(self._archive_by_path[path] for path in paths))

    @cached_property
    def _archive_by_path(self) -> dict[str, tuple[str, int]]:
        return {path: (name, offset) for name, offsets in self._archives.items() for path, offset in offsets.items()}

    def _spec_with_item(self, index: int) -> TaskSpec:
        """Build an array task's spec by substituting its item and index into the array's spec."""
        template = self._template
        name = template.name
        argv = template.argv
        shell = template.shell
        params = template.params
        item = str(index)
        if self._item_blocks and template.type == "command":
            item = _read_text(self._item(index))
        elif self._item_blocks:  # A handler's item is an object with additional params.
            params = _encode_json(_read_object(params) | _read_object(self._item(index)))
            item = ""
        elif b'"{' in params:  # Without items, a param that is exactly a placeholder becomes the index.
            params = params.replace(b'"{}"', item.encode()).replace(b'"{#}"', item.encode())
            params = params.replace(b'"{{}}"', b'"{}"').replace(b'"{{#}}"', b'"{#}"')
        if self._has_placeholders:
            name = fill_item(name, index, item)[:NAME_CHARS_MAX]
            if self._item_blocks:
                argv = tuple([fill_item(argument, index, item) for argument in argv])
                shell = fill_item(shell, index, "{}")  # Only the index is substituted, to prevent shell injection.
            else:
                argv = tuple([fill_item(argument, index, None) for argument in argv])
                shell = fill_item(shell, index, None)
            if template.files is not None:
                fetch = tuple([fill_item(pattern, index, escape_glob(item)) for pattern in template.files.fetch])
                template = replace(template, files=replace(template.files, fetch=fetch))
        array_task = ArrayTask(self._array, index, item, template.job_number)
        spec = replace(template, name=name, argv=argv, shell=shell, params=params, array_task=array_task)
        if template.job_number:  # The Slurm job numbers of array tasks follow that of their array.
            return replace(spec, job_number=later_job_number(template.job_number, 1 + self._tasks_before(index)))
        return spec

    def parameters(self, index: int) -> dict[str, str]:
        """Return an array task's named parameters; empty if the array has no names. Raises ValueError."""
        return (
            dict(zip(self._parameter_names, _read_values(self._item(index)), strict=True))
            if self._parameter_names
            else {}
        )

    def _spec_with_parameters(self, index: int) -> TaskSpec:
        """Build an array task's spec by substituting its named parameters into the array's spec."""
        template = self._template
        values = self.parameters(index)
        fill = partial(self._placeholders.fill, values=values, index=index)
        name = fill(template.name)
        if not self._placeholders.names_in(template.name):
            name = f"{name} {format_parameters(values)}".lstrip()
        files = template.files
        if files is not None:
            files = replace(files, fetch=tuple([fill(pattern, convert=escape_glob) for pattern in files.fetch]))
        return replace(
            template,
            name=name[:NAME_CHARS_MAX],
            argv=tuple([fill(argument) for argument in template.argv]),
            shell=fill(template.shell),  # It has no named placeholders, to prevent shell injection.
            env={variable: fill(value) for variable, value in template.env.items()},
            files=files,
            array_task=ArrayTask(self._array, index, parameters=values),
        )

    @cached_property
    def _placeholders(self) -> Placeholders:
        return Placeholders(self._parameter_names)

    def _tasks_before(self, index: int) -> int:
        """Count the array's tasks with a lower index. Indexes can have gaps."""
        range_index = bisect_right(self._ranges, (index, ARRAY_INDEX_MAX + 1)) - 1
        first, _ = self._ranges[range_index]
        return self._tasks_before_range[range_index] + index - first

    @cached_property
    def _tasks_before_range(self) -> list[int]:
        """For each index range, the number of tasks in all earlier ranges."""
        return list(accumulate((last - first + 1 for first, last in self._ranges), initial=0))

    def _item(self, index: int) -> msgspec.Raw:
        """Return the JSON item (such as a line or params) of the array task with this 1-based index.

        Items are stored in compressed blocks, and the last block used is cached.
        """
        block_index, index_in_block = divmod(index - 1, BLOCK_ITEMS)
        if self._cached_block_index != block_index:
            self._cached_block = unpack_items(self._item_blocks[block_index])
            self._cached_block_index = block_index
        return self._cached_block[index_in_block]


def unpack_items(block: bytes) -> list[msgspec.Raw]:
    """Decompress and decode a block of items. Raises ValueError if it is corrupt or too large."""
    reader = zlib.decompressobj()
    try:
        text = reader.decompress(block, BLOCK_BYTES_MAX)
        items = _read_block(text) if reader.eof else []
    except (zlib.error, UnicodeDecodeError, RecursionError, msgspec.DecodeError) as error:
        raise ValueError(f"a block of items cannot be read: {error}") from None
    if not reader.eof or reader.unused_data:
        raise ValueError(f"a block of items is truncated or exceeds {BLOCK_BYTES_MAX} bytes")
    return items
