"""Reads a TOML file of interdependent tasks (--from-toml)."""

import datetime
import os
import time
import tomllib
from collections.abc import Collection, Iterable, Sequence
from difflib import get_close_matches
from graphlib import CycleError, TopologicalSorter
from typing import Any, NamedTuple, TypeGuard

import click

from taskd.cli.submission import with_notify_address
from taskd.client.draft import TaskDraft
from taskd.client.request import Json
from taskd.client.submission import OPTION_NAMES
from taskd.util.formats.values import with_local_zone

# TOML also accepts these dotted names for the fields of `array`.
ARRAY_FIELDS = {"array.numbers", "array.items", "array.max_concurrent", "array.max_failures"}
FIELDS = OPTION_NAMES | {"argv", "shell", "type", "params", "http", "array", "each"} | ARRAY_FIELDS
# The fields that the CLI reads before the daemon can validate them.
_FIELD_TYPES: dict[str, type] = {
    "shell": str,
    **dict.fromkeys(("argv", "send", "data", "fetch", "array.items"), list),
    **dict.fromkeys(("env", "labels", "secrets", "resources"), dict),
}
_TYPE_NAMES: dict[type, str] = {
    str: "text in quotes",
    list: 'a list, such as ["a", "b"]',
    dict: "a table, such as {NAME = VALUE}",
}


class PipelineStep(NamedTuple):
    """One [task.NAME] table."""

    task: TaskDraft
    each: Sequence[str] | None  # as for --each; not expanded yet


class Pipeline(NamedTuple):
    """The tasks of one file."""

    steps: list[PipelineStep]  # in topological order
    run: str  # a fresh value for the `run` label that all these tasks share


def read_pipeline(source: str, options: TaskDraft) -> Pipeline:
    """Read the tasks of a file. Raises UsageError.

    `options` come from the command line and apply to all tasks.
    """
    with click.open_file(source, "rb") as file:
        try:
            document = tomllib.loads(file.read().decode("utf-8-sig"))
        except ValueError as error:
            raise click.UsageError(f"{source} is not TOML: {error}") from None
    _check_names(document, ("name", "defaults", "task"), source)
    defaults = document.get("defaults", {})
    tables = document.get("task")
    if not _is_table_of_tables(tables) or not isinstance(defaults, dict):
        raise click.UsageError(
            f"{source}: missing or invalid task tables; begin each task with a line such as [task.fetch]"
        )
    run_name = document.get("name", "run") if options.name is None else options.name
    run = f"{run_name}-{os.urandom(2).hex()}"
    # --name names the run, and --after and --fetch add to the file. All other options replace those in the file.
    overrides = options._replace(name=None, after=None, labels={**(options.labels or {}), "run": run})
    steps = dict[str, PipelineStep]()
    upstreams = dict[str, list[str]]()
    defaults = _validate_table(defaults, "[defaults]")
    for name, table in tables.items():
        steps[name] = _read_step(name, table, defaults, overrides)
        upstreams[name] = [condition.rpartition(":")[2] for condition in steps[name].task.after or ()]
        _check_names(upstreams[name], tables, f"[task.{name}] after")
    try:
        order = list(TopologicalSorter(upstreams).static_order())
    except CycleError as error:
        raise click.UsageError(f"{source}: dependency cycle: {' → '.join(error.args[1])}") from None
    _check_references({name: steps[name] for name in order}, upstreams)
    return Pipeline([_link_dependencies(steps[name], steps, options.after or ()) for name in order], run)


def _is_table_of_tables(value: object) -> TypeGuard[dict[str, dict[str, Any]]]:
    return isinstance(value, dict) and all(isinstance(table, dict) for table in value.values())


def _read_step(name: str, table: Json, defaults: Json, overrides: TaskDraft) -> PipelineStep:
    """Build the step for the table [task.NAME]. It overrides `defaults`, and the command line's `overrides` win."""
    fields = _merge_tables({"name": name}, defaults, _validate_table(table, f"[task.{name}]"))
    _check_names(fields, FIELDS - ARRAY_FIELDS, f"[task.{name}]")  # In quotes, a dotted name is not part of `array`.
    each = _as_string_list(fields.pop("each")) if "each" in fields else None
    has_array_tasks = not {"numbers", "items"}.isdisjoint(fields.get("array", ()))
    if each is not None and has_array_tasks:
        raise click.UsageError(f"[task.{name}]: `each` and `array` both list the tasks of a sweep: specify only one")
    after = _as_string_list(fields.pop("after", []))
    task = with_notify_address(TaskDraft(**fields, after=after))
    task = TaskDraft._make(map(_override, task, overrides, strict=True))  # field by field
    if overrides.fetch:
        task = task._replace(fetch=[*fields.get("fetch", ()), *overrides.fetch])
    if isinstance(task.at, str):
        task = task._replace(at=with_local_zone(task.at, time.time()))
    return PipelineStep(task, each)


def _validate_table(table: Json, location: str) -> Json:
    """Return the table with the `array = "1-3"` shorthand expanded. Raises UsageError for a wrong name or type."""
    array = table.get("array", {})
    if not isinstance(array, dict):
        array = {"numbers": str(array)}
        table = {**table, "array": array}
    fields = table | {f"array.{key}": value for key, value in array.items()}
    _check_names(fields, FIELDS, location)
    for name, expected_type in _FIELD_TYPES.items():
        if name in fields and not isinstance(fields[name], expected_type):
            raise click.UsageError(f"{location} {name}: {fields[name]!r} must be {_TYPE_NAMES[expected_type]}")
    return table


def _as_string_list(value: object) -> list[str]:
    items = value if isinstance(value, list) else [value]
    return [str(item) for item in items]


def _check_references(ordered: dict[str, PipelineStep], upstreams: dict[str, list[str]]) -> None:
    """Raise UsageError if a step would wait for the wrong task, because two tables set the same `name`.

    The API refers to a task by its `name`, and picks the last such task before the waiting one.
    """
    last_table_by_name = dict[str, str]()
    for table, step in ordered.items():
        for upstream in upstreams[table]:
            name = str(ordered[upstream].task.name)
            resolved = last_table_by_name[name]
            if resolved != upstream:
                raise click.UsageError(
                    f"[task.{table}] after: [task.{upstream}] and [task.{resolved}] are both named {name!r}: "
                    "give each its own `name`"
                )
        last_table_by_name[str(step.task.name)] = table


def _link_dependencies(
    step: PipelineStep, steps: dict[str, PipelineStep], more_conditions: Sequence[str]
) -> PipelineStep:
    """Return the step with `after` in API form, where @NAME is an earlier task in the same request.

    `more_conditions` come from --after.
    """
    conditions = []
    for condition in step.task.after or ():
        kind, colon, table_name = condition.rpartition(":")
        conditions.append(f"{kind}{colon}@{steps[table_name].task.name}")
    return step._replace(task=step.task._replace(after=[*conditions, *more_conditions]))


def _check_names(names: Iterable[str], known: Collection[str], location: str) -> None:
    """Raise UsageError with a suggestion for the first unknown name. `location` is its position in the file."""
    for name in names:
        if name not in known:
            matches = ["argv"] if name == "command" else get_close_matches(name, known, 1, 0.5)
            hint = f"did you mean {matches[0]}?" if matches else f"known: {', '.join(sorted(known))}"
            raise click.UsageError(f"{location}: unknown name {name!r}; {hint}")


def _merge_tables(*tables: Json) -> Json:
    """Merge tables, with later ones overriding earlier ones. Dates and times become strings."""
    merged: Json = {}
    for table in tables:
        for name, value in table.items():
            if isinstance(value, datetime.date | datetime.time):
                merged[name] = value.isoformat()
            else:
                merged[name] = _override(merged.get(name), value)
    return merged


def _override(earlier: Any, later: Any) -> Any:
    """Combine two values of a task field: `later` wins unless it is None, and tables such as `env` are merged."""
    if later is None:
        return earlier
    if earlier is not None and isinstance(later, dict):
        if not isinstance(earlier, dict):
            raise click.UsageError(f'{earlier!r} must be a table in the TOML file, such as {{name = "value"}}')
        return {**earlier, **later}
    return later
