"""Reads a TOML file of tasks that wait for each other (--from-toml)."""

from __future__ import annotations

import datetime
import os
import time
import tomllib
from collections.abc import Collection, Iterable
from difflib import get_close_matches
from graphlib import CycleError, TopologicalSorter

import click

from taskd.cli.work import with_address
from taskd.client.request import Json
from taskd.client.submission import OPTION_NAMES
from taskd.formats.values import in_local_zone

# TOML also accepts these dotted names for the fields of `array`.
ARRAY_FIELDS = {"array.numbers", "array.items", "array.at_once", "array.max_failures"}
FIELDS = OPTION_NAMES | {"argv", "shell", "type", "params", "http", "array", "each"} | ARRAY_FIELDS


def read_tasks(source: str, options: Json) -> list[Json]:
    """The tasks of a file, each after the tasks that it waits for, and with a new label `run`. Raises UsageError.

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
    if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in (defaults, *tables.values())):
        raise click.UsageError(f"{source}: begin each task with a line such as [task.fetch]")
    run = f"{options.pop('name', document.get('name', 'run'))}-{os.urandom(2).hex()}"
    others = options.pop("after", [])
    tasks = dict[str, Json]()
    upstreams = dict[str, list[str]]()
    _check_names(defaults, FIELDS, "[defaults]")
    for name, table in tables.items():
        array = table.get("array", {})
        if not isinstance(array, dict):
            table["array"] = array = {"numbers": str(array)}
        _check_names([*table, *(f"array.{key}" for key in array)], FIELDS, f"[task.{name}]")
        tasks[name] = _merged(
            {"name": name, "after": []},
            with_address(_merged(defaults, table)),
            options,
            {"labels": {"run": run}},
        )
        if isinstance(tasks[name].get("at"), str):
            tasks[name]["at"] = in_local_zone(tasks[name]["at"], time.time())
        if isinstance(tasks[name]["after"], str):
            tasks[name]["after"] = [tasks[name]["after"]]
        upstreams[name] = [text.rpartition(":")[2] for text in tasks[name]["after"]]
        _check_names(upstreams[name], tables, f"[task.{name}] after")
    try:
        order = list(TopologicalSorter(upstreams).static_order())
    except CycleError as error:
        raise click.UsageError(f"{source}: these tasks wait for each other: {' → '.join(error.args[1])}") from None
    for task in tasks.values():
        after = (text.rpartition(":") for text in task["after"])
        task["after"] = [f"{kind}{colon}@{tasks[name]['name']}" for kind, colon, name in after] + others
    return [tasks[name] for name in order]


def _check_names(found: Iterable[str], known: Collection[str], where: str) -> None:
    for name in found:
        if name not in known:
            close = ["argv"] if name == "command" else get_close_matches(name, known, 1, 0.5)
            hint = f"did you mean {close[0]}?" if close else f"known: {', '.join(sorted(known))}"
            raise click.UsageError(f"{where}: there is no {name!r} here; {hint}")


def _merged(*layers: Json) -> Json:
    """Later layers win. Objects, such as `env`, are merged. Times become text."""
    found: Json = {}
    for layer in layers:
        for name, value in layer.items():
            if isinstance(value, dict):
                found[name] = {**found.get(name, {}), **value}
            else:
                found[name] = value.isoformat() if isinstance(value, datetime.date | datetime.time) else value
    return found
