"""Checks submitted arrays: their numbers, and their items, which are stored in packed blocks. Also the params of tasks
with many calls."""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode
from taskd.api.schema.parameters import parsed
from taskd.api.schema.tasks import ArrayRequest, Submission
from taskd.api.service import ParamsCheck, Service
from taskd.core.events import NewTask
from taskd.core.tasks import arrays
from taskd.core.tasks.arrays import BLOCK_BYTES_MAX, BLOCK_ITEMS, ENTRIES_MAX, ITEMS_BYTES_MAX, NUMBER_MAX
from taskd.core.tasks.spec import ArraySpec, encode
from taskd.errors import InvalidRequest, TooLarge

RANGES_MAX = 30_000
COMMAS_MAX = 100_000  # Commas in the JSON of `items`, because decoding more items takes too long.
ENTRY_BYTES_MAX = 64 << 10  # Size of one entry of an array. Small, because the leader makes a thousand at once.
CHECKED_PARAMS = 1000  # Entries whose params are checked at submission. The worker checks those of later entries.
LITERAL = "For the braces themselves, write {{}}"

_RANGE = re.compile(r" *([0-9]{1,8})(?:-([0-9]{1,8}))? *")
_SHELL = re.compile(r"(.*/)?(a|ba|c|da|fi|k|mk|rba|tc|ya|z)?sh")
_OPTION_C = re.compile(r"-[A-Za-z]*c[A-Za-z]*|--command")
_TAKES_VALUE = re.compile(r"[-+][A-Za-z]*[oO]|--rcfile|--init-file")  # as in `bash -o pipefail`
_list = msgspec.json.Decoder(list[msgspec.Raw])


def array_ids(origin: bytes, service: Service) -> list[bytes]:
    """The possible ids of an array that was submitted with the id `origin`: first under the current cluster key, then
    under the previous key."""
    return [arrays.array_id(origin, digest) for digest in service.digests(origin.hex())]


async def new_array(task: NewTask, asked: ArrayRequest, check: ParamsCheck | None, service: Service) -> NewTask:
    """An array of tasks like this one. Raises InvalidRequest and TooLarge with the field that is wrong."""
    spec = task.spec
    if bool(asked.numbers) + bool(bytes(asked.items)) + bool(asked.packed) != 1:
        raise InvalidRequest("give one of `numbers`, `items` and `packed`", field="array")
    if spec.deadline_s:
        raise InvalidRequest("an array has no deadline; `timeout` limits each of its tasks", field="deadline")
    if arrays.placeholders(spec.shell):
        text = "`{}` is not filled into shell lines, where a file name could become code"
        raise InvalidRequest(f'{text}: write "$TASKD_ITEM", or $TASKD_INDEX for the number. {LITERAL}', field="shell")
    if not asked.numbers and any("{}" in arrays.placeholders(code) for code in shell_code(spec.argv)):
        text = "`{}` is not filled into the text after -c of a shell, where a line could run as code"
        raise InvalidRequest(f'{text}: write "$TASKD_ITEM". {LITERAL}', field="argv")
    if len(task.spec_bytes) > ENTRY_BYTES_MAX:
        raise TooLarge(f"one task of an array takes at most {ENTRY_BYTES_MAX} bytes: put the rest into a file")
    array = await (_read_numbers(asked.numbers, service) if asked.numbers else _read_items(asked, task))
    array = replace(array, at_once=asked.at_once, max_failures=asked.max_failures)
    spec = replace(spec, array=array)
    ids = array_ids(task.id, service)
    known = await service.rows(ids)
    new = NewTask(known[0].id if known else ids[0], spec, encode(spec))
    entries = arrays.Entries(new.id, spec)

    def check_entry(number: int) -> None:
        try:
            params = entries.spec(number).params
        except ValueError as error:
            raise InvalidRequest(f"item {number} cannot be merged over the params: {error}", field="params") from None
        if check is not None:
            check(params)

    await service.time_slicer.each(check_entry, list(islice(arrays.numbers_from(array, 0), CHECKED_PARAMS)))
    return new


def shell_code(argv: Sequence[str]) -> Iterator[str]:
    """The arguments that a shell anywhere in a command runs as code: the first operand after its option -c."""
    is_in_options = False
    has_option_c = False
    previous = ""
    for word in argv:
        takes_value = _TAKES_VALUE.fullmatch(previous) is not None
        previous = word
        if is_in_options and word.startswith(("-", "+")) and " " not in word:
            has_option_c |= _OPTION_C.fullmatch(word) is not None
        elif not (is_in_options and takes_value):
            if has_option_c:
                yield word
            is_in_options = _SHELL.fullmatch(word) is not None
            has_option_c = False


def check_each(task: Submission, check: ParamsCheck | None) -> None:
    """Check the params of a task with many calls. Raises InvalidRequest."""
    if task.array is not None:
        raise InvalidRequest("give either `many` or `array`", field="many")
    field = "params"
    try:
        parts = decode(_list, task.params)
        for place, params in enumerate(parts):
            field = f"params[{place}]"
            if check is not None:
                check(bytes(params))
    except InvalidRequest as error:
        error.field = field
        raise


async def _read_numbers(text: str, service: Service) -> ArraySpec:
    if text.count(",") >= RANGES_MAX:
        raise TooLarge(f"at most {RANGES_MAX} ranges are allowed", field="array.numbers")
    ranges = sorted(await service.time_slicer.each(read_range, text.split(",")))
    if any(last >= first for (_, last), (first, _) in pairwise(ranges)):
        raise InvalidRequest("a number is there twice", field="array.numbers")
    if sum(last - first + 1 for first, last in ranges) > ENTRIES_MAX:
        raise TooLarge(f"an array has at most {ENTRIES_MAX} tasks", field="array.numbers")
    return ArraySpec(tuple(ranges))


def read_range(text: str, field: str = "array.numbers") -> tuple[int, int]:
    """Both ends of a range such as "5-9", or of "5". Raises InvalidRequest."""
    found = _RANGE.fullmatch(text)
    first, last = (int(found[1]), int(found[2] or found[1])) if found is not None else (1, 0)
    if not first <= last <= NUMBER_MAX:
        text = f"{text[:40]!r} is not a range of numbers, such as 1-400; the greatest is {NUMBER_MAX}"
        raise InvalidRequest(text, field=field)
    return first, last


async def _read_items(asked: ArrayRequest, task: NewTask) -> ArraySpec:
    is_command = task.spec.type == "command"
    opening, what = (b'"', "text") if is_command else (b"{", "an object")
    # An item counts once for $TASKD_ITEM or the params, and once for each `{}` in the command.
    item_bytes_max = (ENTRY_BYTES_MAX - len(task.spec_bytes)) // (1 + sum(part.count("{}") for part in task.spec.argv))
    field = "array.packed" if asked.packed else "array.items"
    blocks: list[bytes] = []
    size = 0
    count = 0
    for block, items in _blocks(asked):
        size += len(block)
        if count % BLOCK_ITEMS or not 0 < len(items) <= BLOCK_ITEMS:
            raise InvalidRequest(f"each block has {BLOCK_ITEMS} items, only the last one fewer", field=field)
        if count == ENTRIES_MAX or size > ITEMS_BYTES_MAX:
            text = f"an array has at most {ENTRIES_MAX} items, which take {ITEMS_BYTES_MAX} bytes when packed"
            raise TooLarge(f"{text}: make several arrays", field=field)
        for item in map(bytes, items):
            count += 1
            if not item.startswith(opening) or len(item) > item_bytes_max or b"\\u0000" in item:
                text = f"item {count} must be {what} of at most {item_bytes_max} bytes, without NUL characters"
                raise InvalidRequest(text, field=field)
        blocks.append(block)
        await asyncio.sleep(0)
    return ArraySpec(((1, count),), items=tuple(blocks))


def _blocks(asked: ArrayRequest) -> Iterator[tuple[bytes, list[msgspec.Raw]]]:
    """Each packed block of items, together with its unpacked items."""
    for place, block in enumerate(asked.packed):
        yield block, parsed(arrays.unpacked, block, f"array.packed[{place}]")
    if asked.packed:
        return
    if bytes(asked.items).count(b",") >= COMMAS_MAX:
        raise TooLarge("so many items have to be sent as `packed`", field="array.items")
    found = decode(_list, asked.items)
    if not found:
        raise InvalidRequest("there are no items", field="array.items")
    for start in range(0, len(found), BLOCK_ITEMS):
        part = found[start : start + BLOCK_ITEMS]
        text = msgspec.json.encode(part)
        if len(text) > BLOCK_BYTES_MAX:
            raise TooLarge(f"{BLOCK_ITEMS} items take at most {BLOCK_BYTES_MAX} bytes", field="array.items")
        yield zlib.compress(text, 1), part
