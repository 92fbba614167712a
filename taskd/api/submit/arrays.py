"""Validates submitted arrays (their indexes, and their items, stored in packed blocks) and `many` params."""

import asyncio
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, pairwise

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode
from taskd.api.parameters import parse_field
from taskd.api.service import ParamsCheck, Service
from taskd.api.submit import per_task_files
from taskd.core.events import NewTask
from taskd.core.tasks import arrays
from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, BLOCK_BYTES_MAX, BLOCK_ITEMS
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.size_limits import PARAMS_DEPTH_MAX
from taskd.core.tasks.spec import ArraySpec, TaskSpec, encode
from taskd.errors import InvalidRequest, TooLarge
from taskd.schema.tasks import ArrayRequest, Submission
from taskd.util.formats.json_depth import exceeds_depth
from taskd.util.formats.limits import ARRAY_TASKS_MAX, ITEMS_BYTES_MAX
from taskd.util.formats.placeholders import (
    ITEM_BRACES,
    NAME_PATTERN,
    Placeholders,
    item_placeholders,
    shell_variable_name,
)

RANGES_MAX = 30_000
COMMAS_MAX = 100_000  # Commas in the JSON of `items`, because decoding more items takes too long.
ARRAY_TASK_BYTES_MAX = 64 << 10  # Per array task. Small, because the leader materializes a thousand in one batch.
PLACEHOLDERS_MAX = 128  # Per task. The leader substitutes them for a thousand array tasks in one batch.
CHECKED_PARAMS_MAX = 1000  # Array tasks whose params are validated at submission. The worker validates the rest.

_RANGE = re.compile(r" *+([0-9]{1,8})(?:-([0-9]{1,8}))? *+")
_STEP = re.compile(r"[0-9]{1,8} *")
_SHELL = re.compile(r"(.*/)?(a|ba|c|da|fi|k|mk|rba|tc|ya|z)?sh")
_OPTION_C = re.compile(r"-[A-Zabd-z]*c[A-Za-z]*|--command")
_TAKES_VALUE = re.compile(r"[-+][A-Za-z]*[oO]|--rcfile|--init-file")  # as in `bash -o pipefail`
_SHELL_VARIABLE = re.compile(
    r"_|PATH|HOME|IFS|PWD|ENV|TMPDIR|S?RANDOM|SECONDS|LINENO|OPTIND|SHELLOPTS|PS4|PPID|E?UID|(BASH|LD|TASKD)_.*"
    r"|BASH(PID|OPTS)?|COMP_WORDBREAKS|SHLVL|HISTCMD|OPTERR|EPOCH(SECONDS|REALTIME)"
)
_list_decoder = msgspec.json.Decoder(list[msgspec.Raw])
_strings_decoder = msgspec.json.Decoder(list[str])


def array_ids(submitted_id: bytes, service: Service) -> list[bytes]:
    """Return the possible IDs of an array submitted as `submitted_id`. A new array takes the first.

    An array's ID derives from the cluster key, so after a key rotation there is a second ID for the previous key. A
    lookup must try them all.
    """
    return [arrays.array_id(submitted_id, digest) for digest in service.node.digests(submitted_id.hex())]


async def new_array(task: NewTask, submission: Submission, check: ParamsCheck | None, service: Service) -> NewTask:
    """Turn a validated task into the array that its submission requests, using the task as the template.

    `check` validates a handler's params. Raises InvalidRequest or TooLarge with the invalid field.
    """
    spec = task.spec
    requested = submission.array
    assert requested is not None
    sources = [source for source in (requested.numbers, bytes(requested.items), requested.packed) if source]
    if len(sources) != 1:
        raise InvalidRequest("specify exactly one of `numbers`, `items` and `packed`", field="array")
    if spec.deadline_utc:
        raise InvalidRequest("a sweep has no deadline; `timeout` limits each of its tasks", field="deadline")
    if len(task.spec_bytes) > ARRAY_TASK_BYTES_MAX:
        raise TooLarge(f"one task of a sweep is limited to {ARRAY_TASK_BYTES_MAX} bytes: move the rest into a file")
    if requested.names:
        spec = _with_parameters(spec, requested)
    else:
        _check_no_shell_injection(spec, requested)
    repeats = _count_placeholders(spec, submission)
    array = await (
        _parse_indexes(requested.numbers, service) if requested.numbers else _pack_items(requested, spec, repeats)
    )
    array = replace(
        array, max_concurrent=requested.max_concurrent, max_failures=requested.max_failures, names=requested.names
    )
    if submission.send_each:
        array = per_task_files.with_archives(replace(array, send=submission.send_each), submission.per_task_archives)
    spec = replace(spec, array=array)
    # A repeated submission keeps its original ID, even if the cluster key has changed since.
    ids = array_ids(task.id, service)
    known = await service.tasks.rows(ids)
    new = NewTask(known[0].id if known else ids[0], spec, encode(spec))
    array_tasks = arrays.ArrayTaskBuilder(new.id, spec)
    if array.send:
        await per_task_files.check_complete(array, array_tasks, service.time_slicer)

    await _check_first_params(array, array_tasks, check, service)
    return new


async def _check_first_params(
    array: ArraySpec, array_tasks: arrays.ArrayTaskBuilder, check: ParamsCheck | None, service: Service
) -> None:
    """Build and validate the params of the first CHECKED_PARAMS_MAX array tasks. Raises InvalidRequest."""

    def check_task(index: int) -> None:
        try:
            params = array_tasks.spec(index).params
        except ValueError as error:
            raise InvalidRequest(f"item {index} cannot be merged over the params: {error}", field="params") from None
        if check is not None:
            check(params)

    await service.time_slicer.map(check_task, list(islice(arrays.indexes_from(array, 0), CHECKED_PARAMS_MAX)))


def _check_no_shell_injection(spec: TaskSpec, requested: ArrayRequest) -> None:
    """Raise InvalidRequest for a placeholder such as `{}` in shell code, where an item could inject a command."""
    if requested.numbers:
        return
    for placeholder in item_placeholders("\n".join([spec.shell, *shell_code(spec.argv)])):
        text = f"`{placeholder}` is not substituted into shell code, where a line could run as code"
        literal = f"For literal braces, use {{{placeholder}}}"
        raise InvalidRequest(f'{text}: use "$TASKD_ITEM". {literal}', field="shell" if spec.shell else "argv")


def _with_parameters(spec: TaskSpec, requested: ArrayRequest) -> TaskSpec:
    """Validate an array with named parameters. If its command uses a shell, pass the values as variables."""
    if spec.type != "command" or requested.numbers or spec.software == SLURM_JOB:
        raise InvalidRequest("only a command with `items` or `packed` can have names", field="array.names")
    has_duplicates = len(set(requested.names)) < len(requested.names)
    are_well_formed = all(re.fullmatch(NAME_PATTERN, name) for name in requested.names)
    if has_duplicates or not are_well_formed:
        raise InvalidRequest("a parameter name appears twice, or ends with a line break", field="array.names")
    codes = [spec.shell] if spec.shell else list(shell_code(spec.argv))
    if not codes:
        return spec
    if names_in_code := Placeholders(requested.names).names_in("\n".join(codes)):
        name = names_in_code[0]
        text = f"{{{name}}} is not substituted into shell code, where a value could run as a command"
        literal = f"For literal braces, use {{{{{name}}}}}"
        raise InvalidRequest(
            f'{text}: use "${shell_variable_name(name)}". {literal}', field="shell" if spec.shell else "argv"
        )
    return replace(spec, env=spec.env | _shell_variables(spec, requested))


def _shell_variables(spec: TaskSpec, requested: ArrayRequest) -> dict[str, str]:
    """Map each sweep parameter's shell variable to its placeholder, such as `{lr}`.

    Raises InvalidRequest if a variable name is taken.
    """
    variables = {shell_variable_name(name): f"{{{name}}}" for name in requested.names}
    if len(variables) < len(requested.names):
        raise InvalidRequest(
            "two names map to the same shell variable, because . becomes _: rename one", field="array.names"
        )
    for name in variables:
        if _SHELL_VARIABLE.fullmatch(name):
            raise InvalidRequest(f"the shell reserves the variable {name}: choose another name", field="array.names")
    for name, placeholder in variables.items():
        if name in spec.secrets or spec.env.get(name, placeholder) != placeholder:
            raise InvalidRequest(
                f"the shell gets {name} as a variable, so --env and --secret cannot set it", field="env"
            )
    return variables


def shell_code(argv: Sequence[str]) -> Iterator[str]:
    """Yield the arguments that a shell anywhere in `argv` runs as code, such as CODE in `env bash -c CODE`.

    Substituting a sweep's values there could inject commands.
    """
    is_in_options = False
    has_option_c = False
    previous = ""
    for argument in argv:
        takes_value = _TAKES_VALUE.fullmatch(previous) is not None
        previous = argument
        if is_in_options and argument.startswith(("-", "+")) and " " not in argument:
            has_option_c |= _OPTION_C.fullmatch(argument) is not None
        elif not (is_in_options and takes_value):
            if has_option_c:
                yield argument
            is_in_options = _SHELL.fullmatch(argument) is not None
            has_option_c = False


def check_many_params(task: Submission, check: ParamsCheck | None) -> int:
    """Validate the params of a `many` task, one item per handler call, and return the number of calls.

    Raises InvalidRequest.
    """
    if task.array is not None:
        raise InvalidRequest("specify either `many` or `array`", field="many")
    field = "params"
    try:
        calls = decode(_list_decoder, task.params)
        for position, params in enumerate(calls):
            field = f"params[{position}]"
            if check is not None:
                check(bytes(params))
    except InvalidRequest as error:
        error.field = field
        raise
    return len(calls)


async def _parse_indexes(text: str, service: Service) -> ArraySpec:
    """Parse index ranges such as "1-400,512" into an array. Raises InvalidRequest, TooLarge."""
    if text.count(",") >= RANGES_MAX:
        raise TooLarge(f"at most {RANGES_MAX} ranges are allowed", field="array.numbers")
    ranges: list[tuple[int, int]] = []
    await service.time_slicer.map(lambda part: _add_ranges(part, ranges), text.split(","))
    ranges.sort()
    if any(last >= first for (_, last), (first, _) in pairwise(ranges)):
        raise InvalidRequest("an array index appears twice", field="array.numbers")
    if sum(last - first + 1 for first, last in ranges) > ARRAY_TASKS_MAX:
        raise TooLarge(f"a sweep has at most {ARRAY_TASKS_MAX} tasks", field="array.numbers")
    return ArraySpec(tuple(ranges))


def _add_ranges(text: str, ranges: list[tuple[int, int]]) -> None:
    """Add a range such as "5-9". With a step, as in "0-100:10", each index becomes a separate range."""
    range_text, colon, step_text = text.partition(":")
    first, last = parse_range(range_text)
    step = int(step_text) if _STEP.fullmatch(step_text) else 0
    if colon and not step:
        raise InvalidRequest(f"{text[:40]!r} is not a range with a step, such as 0-100:10", field="array.numbers")
    if step <= 1:
        ranges.append((first, last))
    elif len(ranges) + (last - first) // step < RANGES_MAX:
        ranges += ((index, index) for index in range(first, last + 1, step))
    else:
        raise TooLarge(f"at most {RANGES_MAX} numbers can be given with a step: use --each", field="array.numbers")


def parse_range(text: str, field: str = "array.numbers") -> tuple[int, int]:
    """Parse a range such as "5-9" or "5" into its inclusive bounds. Raises InvalidRequest."""
    if found := _RANGE.fullmatch(text):
        first_text, last_text = found.groups()
        first = int(first_text)
        last = int(last_text) if last_text else first
        if first <= last <= ARRAY_INDEX_MAX:
            return first, last
    text = f"{text[:40]!r} is not a range of numbers, such as 1-400; the maximum is {ARRAY_INDEX_MAX}"
    raise InvalidRequest(text, field=field)


async def _pack_items(requested: ArrayRequest, spec: TaskSpec, repeats: int) -> ArraySpec:
    """Validate each item, and return an array with the items in compressed blocks, indexed from 1.

    `repeats` is how often placeholders repeat an item in one task, which lowers the item size limit.
    """
    is_valid, expected = _item_validator(requested, spec)
    item_bytes_max = (ARRAY_TASK_BYTES_MAX - len(encode(spec))) // (1 + repeats)
    field = "array.packed" if requested.packed else "array.items"
    blocks: list[bytes] = []
    size = 0
    count = 0
    for block, items in _iter_item_blocks(requested):
        size += len(block)
        follows_short_block = count % BLOCK_ITEMS != 0
        if follows_short_block or not 0 < len(items) <= BLOCK_ITEMS:
            raise InvalidRequest(f"each block must have {BLOCK_ITEMS} items; only the last may have fewer", field=field)
        if count == ARRAY_TASKS_MAX or size > ITEMS_BYTES_MAX:
            text = (
                f"a sweep has at most {ARRAY_TASKS_MAX} items, which may take up to {ITEMS_BYTES_MAX} bytes when packed"
            )
            raise TooLarge(f"{text}: split it into several sweeps", field=field)
        for item in map(bytes, items):
            count += 1
            if not is_valid(item) or len(item) > item_bytes_max or b"\\u0000" in item:
                text = f"item {count} must be {expected} of at most {item_bytes_max} bytes, without NUL characters"
                raise InvalidRequest(text, field=field)
            if exceeds_depth(item, PARAMS_DEPTH_MAX):
                text = f"item {count} may have at most {PARAMS_DEPTH_MAX} levels of lists and objects"
                raise InvalidRequest(text, field=field)
            try:
                msgspec.json.decode(item)  # The leader decodes it much later, when it can no longer reject it.
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise InvalidRequest(f"item {count} cannot be read: {error}", field=field) from None
        blocks.append(block)
        await asyncio.sleep(0)
    return ArraySpec(((1, count),), items=tuple(blocks))


def _item_validator(requested: ArrayRequest, spec: TaskSpec) -> tuple[Callable[[bytes], bool], str]:
    """Return a validator for one item's JSON, and a human-readable description of what it requires."""
    if spec.type != "command":
        return (lambda item: item.startswith(b"{")), "an object"
    if not requested.names:
        return (lambda item: item.startswith(b'"')), "text"

    def has_all_values(item: bytes) -> bool:
        try:
            return len(_strings_decoder.decode(item)) == len(requested.names)
        except msgspec.DecodeError, UnicodeDecodeError:
            return False

    return has_all_values, "a list with one string for each name,"


def _count_placeholders(spec: TaskSpec, submission: Submission) -> int:
    """Return how often the most frequent placeholder occurs in an array's task template.

    Each occurrence repeats the item, so this count lowers the item size limit. Raises TooLarge if there are too many
    placeholders in total.
    """
    assert submission.array is not None
    names = submission.array.names
    texts = [spec.name, spec.shell, *spec.argv, *submission.fetch, *submission.send_each]
    if names:
        text = "\n".join([*texts, *spec.env.values()])
        placeholders = Placeholders(names)
        count = placeholders.count_in(text)
        repeats = max(Counter(placeholders.names_in(text)).values(), default=0)
    else:
        text = "\n".join(texts)
        count = len(ITEM_BRACES.findall(text))
        repeats = len(item_placeholders(text))
    if count > PLACEHOLDERS_MAX:
        raise TooLarge(
            f"a task of a sweep can have at most {PLACEHOLDERS_MAX} placeholders, but this one has {count}",
            field="argv",
        )
    return repeats


def _iter_item_blocks(requested: ArrayRequest) -> Iterator[tuple[bytes, list[msgspec.Raw]]]:
    """Yield an array's items as (compressed block, its JSON items), whether sent as `packed` or `items`."""
    for position, block in enumerate(requested.packed):
        yield block, parse_field(arrays.unpack_items, block, f"array.packed[{position}]")
    if requested.packed:
        return
    if bytes(requested.items).count(b",") >= COMMAS_MAX:
        raise TooLarge("too many items for `items`: send them as `packed`", field="array.items")
    items = decode(_list_decoder, requested.items)
    if not items:
        raise InvalidRequest("the sweep has no items", field="array.items")
    for start in range(0, len(items), BLOCK_ITEMS):
        block_items = items[start : start + BLOCK_ITEMS]
        text = msgspec.json.encode(block_items)
        if len(text) > BLOCK_BYTES_MAX:
            raise TooLarge(
                f"the items are too large: each block of {BLOCK_ITEMS} items is limited to {BLOCK_BYTES_MAX} bytes",
                field="array.items",
            )
        yield zlib.compress(text, 1), block_items
