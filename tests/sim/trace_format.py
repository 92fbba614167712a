"""Compact, human-readable formatting of events, effects and messages for traces."""

from collections.abc import Iterable
from typing import Any

from taskd.core.tasks.arrays import array_task_id_prefix, array_task_index, is_array, is_array_task
from taskd.core.tasks.spec import Outcome, TaskState
from taskd.protocol import messages as msg

IDS_SHOWN_MAX = 6


def short(task_id: bytes) -> str:
    """Abbreviate a task ID to four characters. An array is "ab12.*", and an array task "ab12.17"."""
    if is_array(task_id):
        return f"{array_task_id_prefix(task_id).hex()[-4:]}.*"
    return (
        f"{array_task_id_prefix(task_id).hex()[-4:]}.{array_task_index(task_id)}"
        if is_array_task(task_id)
        else task_id.hex()[-4:]
    )


def brief(value: Any) -> str:
    """Format an event, effect, message or value on one line."""
    match value:
        case msg.Term(epoch, node_id, boot):
            return f"e{epoch}.s{node_id}.{boot % 0x1000:03x}"
        case msg.CommitId(term, lsn):
            return f"{brief(term)}:{lsn}"
        case msg.AttemptKey(task_id, number, term, lsn):
            return f"{brief(task_id)}#{number}@{brief(term)}:{lsn}"
        case msg.TaskRow():
            return f"{brief(value.id)}={TaskState(value.state).display_name}@{brief(value.commit_id)}"
        case msg.MetadataRow(kind, _, name) if value.is_removal:
            return f"{kind} {name} removed"
        case msg.MetadataRow("node", _, name):
            return f"node {name}" + ("" if msg.decode_node(value.value).drain_reason is None else " drained")
        case msg.NodeInfo(node_id, name, _, _, boot, _):
            return f"{name}.{boot % 0x1000:03x}" if name else str(node_id)
        case msg.AttemptEnded(key, outcome, _, _, _):
            return f"{brief(key)} {Outcome(outcome).display_name}"
        case msg.AttemptStarted(key, _):
            return brief(key)
        case msg.Assignment(key, _):
            return brief(key)
        case bytes():
            return short(value) if len(value) == 16 else f"{len(value)} bytes"
        case list() | tuple():
            return _format_list(value)
        case set() | frozenset():  # Sort, because set order depends on the hash seed.
            return _format_list(sorted(map(brief, value)))
        case None | str() | int() | float() | bool():
            return f"{value:.3f}" if isinstance(value, float) else str(value)
    if hasattr(value, "__struct_fields__"):
        return _format_struct(value)
    return repr(value)


def _format_list(values: Iterable[Any]) -> str:
    items = list(values)
    shown = ", ".join(brief(item) for item in items[:IDS_SHOWN_MAX])
    return f"[{shown}{', …' if len(items) > IDS_SHOWN_MAX else ''}]"


def _format_struct(value: Any) -> str:
    """Format a struct's type and non-empty fields. A NewTask or LaunchRequest is shown by its ID alone."""
    name = type(value).__name__
    if name in ("NewTask", "LaunchRequest"):
        return brief(value.id if name == "NewTask" else value.key)
    values = []
    for field in value.__struct_fields__:
        field_value = getattr(value, field)
        if name == "Commit" and field == "commit_id":
            continue  # `version_vector` has it.
        if field in ("shapes", "promised", "may_use_reserve") and not field_value:
            continue  # These matter only near a limit.
        if field == "excused_until_utc" and not field_value:
            continue
        if field_value is None or (field_value in ([], (), "", b"") and not isinstance(field_value, bool)):
            continue
        if field == "fields":
            field_value = [f"{key}={brief(it)}" for key, it in field_value.items()]
        values.append(f"{field}={brief(field_value)}")
    return f"{name}({', '.join(values)})"
