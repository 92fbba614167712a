"""`[api] read = "own"`: exactly the allowlisted fields of a record reach other users.

Each test redacts two records that differ in every field, and lists the fields that still differ. The records are
generated from their types, so the tests cover a new field without being changed.
"""

from collections.abc import Iterator
from enum import Enum
from typing import Any, cast

from msgspec import Struct, inspect
from msgspec.structs import replace

from taskd.api.visibility import _redact_change, _redact_event, _redact_node_task, redact_row
from taskd.core.effects import Change
from taskd.core.tasks.spec import Record, TaskSpec, decode_record, decode_spec, encode
from taskd.protocol.messages import TaskRow
from taskd.schema.cluster import EventView, NodeTask

VIEWER = "bob"


def example(kind: inspect.Type, variant: int) -> Any:
    """A valid value of this type. The variants 0 and 1 differ in every field."""
    match kind:
        case inspect.BoolType():
            return bool(variant)
        case inspect.IntType():
            return variant + 1
        case inspect.FloatType():
            return variant + 1.0
        case inspect.StrType():
            return "ab"[variant] * (kind.max_length or 64)  # Also a valid archive name.
        case inspect.BytesType():
            return bytes([variant]) * (kind.max_length or 16)
        case inspect.LiteralType():
            return kind.values[variant]
        case inspect.EnumType():
            return list(cast("type[Enum]", kind.cls))[variant]
        case inspect.UnionType():
            return example(next(member for member in kind.types if not isinstance(member, inspect.NoneType)), variant)
        case inspect.ListType():
            return [example(kind.item_type, variant)]
        case inspect.VarTupleType():
            return (example(kind.item_type, variant),)
        case inspect.TupleType():
            return tuple(example(item, variant) for item in kind.item_types)
        case inspect.DictType():
            return {example(kind.key_type, variant): example(kind.value_type, variant)}
        case inspect.StructType() | inspect.NamedTupleType():
            return kind.cls(**{field.name: example(field.type, variant) for field in kind.fields})
    raise AssertionError(f"add a case for {kind}")


def examples(record_type: type[Struct]) -> list[Any]:
    return [example(inspect.type_info(record_type), variant) for variant in (0, 1)]


def differing_fields(first: Any, second: Any, path: str = "") -> Iterator[str]:
    """Yield the dotted paths of the fields that differ. Commit IDs and terms are not split into fields."""
    if isinstance(first, Struct) and path not in ("commit_id", "attempts.term"):
        for name in first.__struct_fields__:
            yield from differing_fields(getattr(first, name), getattr(second, name), f"{path}.{name}".lstrip("."))
    elif isinstance(first, list):
        for first_item, second_item in zip(first, second, strict=True):
            yield from differing_fields(first_item, second_item, path)
    elif first != second:
        yield path


def redacted_rows() -> list[TaskRow]:
    parts = zip(examples(TaskRow), examples(TaskSpec), examples(Record), strict=True)
    return [redact_row(replace(row, spec=encode(spec), record=encode(record)), VIEWER) for row, spec, record in parts]


def test_redacted_row_exposes_only_public_fields() -> None:
    assert set(differing_fields(*redacted_rows())) == {
        "id", "state", "queue", "owner", "submitted_s", "changed_s", "finished_s", "epoch", "node_id", "boot", "lsn",
        "spec", "record", "retried_as", "job_number", "notability",
    }  # fmt: skip


def test_redacted_spec_exposes_only_public_fields() -> None:
    specs = [decode_spec(row.spec) for row in redacted_rows()]
    assert set(differing_fields(*specs)) == {
        "queue", "owner", "submitted_s", "resources", "exclusive", "not_before_utc", "deadline_utc", "retry_of",
        "job_number", "array.index_ranges", "array_task.array", "array_task.index", "array_task.array_job_number",
    }  # fmt: skip


def test_redacted_record_exposes_only_public_fields() -> None:
    records = [decode_record(row.record) for row in redacted_rows()]
    assert set(differing_fields(*records)) == {
        "cancel_requested", "due_utc", "attempts.number", "attempts.term", "attempts.lsn", "attempts.worker",
        "attempts.dispatched_utc", "attempts.started_utc", "attempts.ended_utc", "attempts.outcome",
    }  # fmt: skip


def test_redacted_task_state_change_exposes_only_public_fields() -> None:
    changes = [_redact_change(change, VIEWER) for change in examples(Change)]
    assert set(differing_fields(*changes)) == {"id", "state", "at_utc", "attempt", "worker", "commit_id", "owner"}


def test_redacted_event_exposes_only_public_fields() -> None:
    events = [_redact_event(event, VIEWER) for event in examples(EventView)]
    assert set(differing_fields(*events)) == {"kind", "at", "id", "node_id", "owner"}


def test_redacted_running_task_exposes_only_public_fields() -> None:
    tasks = [_redact_node_task(task, VIEWER) for task in examples(NodeTask)]
    assert set(differing_fields(*tasks)) == {"id", "owner"}
