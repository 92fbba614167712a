"""Builds the message about files that commands left on their workers.

A result records what was left when its task finished. The workers are then queried for whether they still have the
files, and for the name of the largest.
"""

import shlex
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from taskd.client import endpoints
from taskd.client.arrays import short_id
from taskd.client.request import NO_DEADLINE, Deadline
from taskd.client.responses import Result, decode_listing
from taskd.client.transport import Transport
from taskd.errors import TaskdError, short_list
from taskd.schema.directories import DIRECTORY_LOOKUPS_MAX, Directories, DirectoryView
from taskd.util.formats.placeholders import escape_glob
from taskd.util.formats.sizes import format_size

LISTED_MAX = 3
QUERY_TIMEOUT_S = 10.0
# (singular verb, plural verb, phrase), by directory state
_PHRASES = {
    "lost": ("is", "are", "lost, because {workers} ran out of disk space"),
    "gone": ("is", "are", "no longer on {workers}"),
    "unreachable": ("was", "were", "left on {workers}, which cannot be reached now"),
    "unknown": ("was", "were", "left on {workers}"),
    "kept": ("is", "are", "still on {workers}"),
}

_decode_directories = msgspec.json.Decoder(Directories).decode


def may_have_results(result: Result) -> bool:
    """Whether a task has result files, or a snapshot that may contain them."""
    return result.files is not None or (result.snapshot is not None and bool(result.snapshot.fetch))


def has_leftover_files(result: Result) -> bool:
    return result.leftover is not None and result.leftover.count > 0


def locate(api: Transport, task_ids: Sequence[str], deadline: Deadline = NO_DEADLINE) -> dict[str, DirectoryView]:
    """Ask the daemon which worker has each task's working directory, and return the results by task ID.

    Takes at most DIRECTORY_LOOKUPS_MAX IDs. Raises ApiError, NoDaemon and TimeoutError.
    """
    response = _decode_directories(api.request(endpoints.directories(task_ids), deadline))
    return {location.id: location for location in response.directories}


def leftover_files_line(api: Transport, results: Sequence[Result]) -> str:
    """Return a message about files that the tasks left on their workers, or "" if no task's are marked `significant`.

    For example: "3 files (412MiB) are still on lab2, the largest is model.pt: taskd fetch 5b3f2a1c model.pt".
    """
    leftover = {
        result.id: result.leftover for result in results if result.leftover is not None and result.leftover.count
    }
    if not any(files.significant for files in leftover.values()):
        return ""
    ids = sorted(leftover, key=lambda task_id: -leftover[task_id].largest_bytes)
    locations = _locate_with_timeout(api, ids)
    by_state = defaultdict[str, list[str]](list)
    for task_id in ids:
        by_state["lost" if leftover[task_id].lost else _phrase_key(locations.get(task_id))].append(task_id)

    parts = []
    for state, (singular, plural, phrase) in _PHRASES.items():
        if group := by_state[state]:
            count = sum(leftover[task_id].count for task_id in group)
            size = format_size(sum(leftover[task_id].bytes for task_id in group))
            known_workers = {locations[task_id].worker_name for task_id in group if task_id in locations}
            workers = sorted(known_workers) or ["the workers"]
            subject = f"1 file ({size}) {singular}" if count == 1 else f"{count:,} files ({size}) {plural}"
            parts.append(f"{subject} {phrase.format(workers=short_list(workers, LISTED_MAX))}")
    if kept := by_state["kept"]:
        largest = next(result for result in results if result.id == kept[0])
        parts[-1] += _fetch_advice(api, largest, is_only_task=len(kept) == 1)
    return "; ".join(parts)


def _locate_with_timeout(api: Transport, ids: list[str]) -> dict[str, DirectoryView]:
    """Locate as many of these tasks' directories as the daemon reports within QUERY_TIMEOUT_S."""
    locations: dict[str, DirectoryView] = {}
    deadline = Deadline(QUERY_TIMEOUT_S)
    with suppress(TaskdError, TimeoutError):
        for start in range(0, len(ids), DIRECTORY_LOOKUPS_MAX):
            locations |= locate(api, ids[start : start + DIRECTORY_LOOKUPS_MAX], deadline)
    return locations


def _phrase_key(location: DirectoryView | None) -> str:
    """Classify where a task's leftover files are now, such as "kept" or "gone", to pick the message in _PHRASES.

    `location` is None if the daemon did not report on the task's directory.
    """
    if location is None:
        return "unknown"
    if location.state == "in_use":
        return "kept"
    return location.state if location.state in _PHRASES else "unknown"


def _fetch_advice(api: Transport, result: Result, *, is_only_task: bool) -> str:
    """Return a message suffix with the `taskd fetch` command for a task's largest leftover file.

    The file name is queried from the worker. If that fails, the command has a PATTERN placeholder instead.
    """
    task = short_id(result.array or result.id)
    if result.array and is_only_task:
        task += f".{result.index}"
    with suppress(TaskdError, TimeoutError, IndexError):
        listing = decode_listing(api.request(endpoints.directory(result.id), Deadline(QUERY_TIMEOUT_S)))
        name = listing.files[0].name
        command = f"taskd fetch {task} {shlex.quote(_as_argument(name))}"
        if any(component.startswith(".") for component in name.split("/")):
            command += f" --to task-{task}"  # The worker chose the name, and it could be `.bashrc` or `..`.
        return f": {command}" if is_only_task and listing.count == 1 else f", the largest is {name}: {command}"
    return f": taskd fetch {task} PATTERN"


def _as_argument(name: str) -> str:
    """Return a pattern for this name that can be copied from a terminal, and does not look like an option."""
    visible = ""
    for char in name:
        if char.isprintable() and char != "?":
            visible += escape_glob(char)
        else:
            visible += "?"  # matches any one character
    return f"./{visible}" if visible.startswith("-") else visible
