"""Validates rows received from another scheduler.

A message with an invalid row is rejected as a whole, because that row would crash the next leader.
"""

from collections.abc import Iterable
from math import isfinite

import msgspec

from taskd.core.tasks.constraints import parse
from taskd.core.tasks.spec import Record, TaskSpec, TaskState, decode_record, decode_spec
from taskd.protocol.messages import MetadataRow, TaskRow, decode_node
from taskd.util.formats.limits import PRIORITY_MAX

_STATES = frozenset(TaskState)
_WITH_ATTEMPT = frozenset({TaskState.ASSIGNED, TaskState.RUNNING, TaskState.CANCELLING})


def validate_rows(rows: Iterable[TaskRow], metadata: Iterable[MetadataRow]) -> str:
    """Return an error message for the first invalid row, or "" if all rows are valid."""
    for node in metadata:
        if node.kind == "node" and not _is_valid_node(node):
            return f"the row of node {node.name!a} cannot be read"
    for row in rows:
        problem = _validate_task_row(row)
        if problem:
            return f"task {row.id.hex()}: {problem}"
    return ""


def _is_valid_node(row: MetadataRow) -> bool:
    """Whether a node's row can be decoded, has no owner, and is named after the node's ID."""
    try:
        node_id = int(row.name) if row.is_removal else decode_node(row.value).node_id
    except msgspec.DecodeError, ValueError:
        return False
    return (row.owner, row.name) == ("", str(node_id))


def _validate_task_row(row: TaskRow) -> str:
    """Return why a task row from another scheduler is invalid and could crash a leader, or "" if it is valid."""
    try:
        spec = decode_spec(row.spec)
        record = decode_record(row.record)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return f"it cannot be read: {error}"
    try:
        for text in spec.constraints:
            parse(text)
    except ValueError as error:
        return f"one of its constraints cannot be read: {error}"
    if row.state not in _STATES:
        return f"unknown state {row.state}"
    columns = (row.queue, row.type, row.owner, row.priority, row.job_number)
    if columns != (spec.queue, spec.type, spec.owner, spec.priority, spec.job_number):
        return "its columns do not match its specification"
    if abs(spec.priority) > PRIORITY_MAX:
        return f"its priority {spec.priority} is out of range"
    if not all(map(isfinite, _times(row, spec, record))):
        return "one of its times is not a number"
    if (record.active_attempt is not None) != (row.state in _WITH_ATTEMPT):
        return f"its attempts do not match the state {TaskState(row.state).display_name}"
    return ""


def _times(row: TaskRow, spec: TaskSpec, record: Record) -> tuple[float, ...]:
    """Return the timestamps of a task received from another scheduler, all of which must be finite."""
    return (
        row.submitted_s,
        row.changed_s,
        row.finished_s,
        spec.delay_s,
        spec.submitted_s,
        spec.not_before_utc,
        spec.deadline_utc,
        record.due_utc,
    )
