"""What the id of an array means for `taskd wait` and `taskd cancel`, once some of its entries were retried.

The id of the original array, and the name, mean the whole sweep with all its retries. The id of a retry means only that
retry, so `taskd cancel last` takes back a retry and spares the rest.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from taskd.cli.output import short, warn
from taskd.cli.session import Session
from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.client.request import ENDLESS, Deadline
from taskd.schema.tasks import TaskDetail

_ENTRIES_OF_ID = re.compile(r"([0-9a-f-]{8,36})\.[0-9]+(-[0-9]+)?")


def read_sweeps(session: Session, ids: Iterable[str], deadline: Deadline = ENDLESS) -> list[TaskDetail]:
    """The arrays among these whole ids, each with the count and the state of its whole sweep.

    Arrays that were purged are left out.
    """
    found = (session.find(endpoints.task_with_retries(it), TaskDetail, deadline) for it in filter(is_array, ids))
    return [array for array in found if array is not None]


def means_whole_sweep(array: TaskDetail, typed: Collection[str]) -> bool:
    """`typed` are the arguments of the command."""
    return not array.retry_of or array.name in typed


def warn_of_rest(array: TaskDetail, command: str, included: Collection[str]) -> None:
    """Name the arrays of this sweep that still run, if the command has left them out."""
    if rest := [short(array_id) for array_id in array.unfinished_arrays if array_id not in included]:
        advice = f"taskd {command} {' '.join(rest)}"
        warn(f"{short(array.id)} is only a retry, and the rest of its sweep still runs: {advice}")


def warn_of_retried_entries(
    session: Session, command: str, typed: Iterable[str], filters: Mapping[str, str], deadline: Deadline = ENDLESS
) -> None:
    """`ID.17` and `--in ID` mean the entries of that very array. Name its retries that still run."""
    arrays = {found[1] for found in map(_ENTRIES_OF_ID.fullmatch, typed) if found}
    if "array" in filters:
        arrays.add(filters["array"])
    for text in sorted(arrays):
        array = session.find(endpoints.task_with_retries(text), TaskDetail, deadline)
        if array is not None and array.retried_as and set(array.unfinished_arrays) - {array.id}:
            retry = short(array.unfinished_arrays[0])
            warn(f"a retry of {text} still runs, and has entries of its own. For all of them: taskd {command} {retry}")
