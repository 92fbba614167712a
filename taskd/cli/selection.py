"""Options that select tasks: by ID, ID suffix, `last`, or filters."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import click

from taskd.cli.output import short
from taskd.cli.parameters import DURATION, PAIR, without_conflicts
from taskd.cli.session import Session, completion
from taskd.client.arrays import SHORT_ID_CHARS, may_name_several
from taskd.util.formats.value_lists import CHOICE, NEXT_CHOICE, NUMBER_CHOICE

STATES = (
    "unfinished",
    "finished",
    "scheduled",
    "waiting",
    "queued",
    "assigned",
    "running",
    "retrying",
    "cancelling",
    "succeeded",
    "failed",
    "cancelled",
    "timed_out",
    "expired",
)
RECENT_TASKS = 50  # How many recent tasks shell completion offers.

Function = Callable[..., Any]


def _recent_ids(session: Session) -> Iterator[tuple[str, str]]:
    """Yield shell completion candidates for a task ID, each with its description."""
    yield "last", "the newest"
    for task in islice(session.tasks({}, RECENT_TASKS), RECENT_TASKS):
        yield short(task.id), f"{task.state}: {task.name or task.command}"


complete_id = completion(_recent_ids)


def _complete_state(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    return [state for state in STATES if state.startswith(incomplete)]


def _filter_value(text: str) -> str:
    """Return a filter option's value, rejecting an empty one.

    An empty value usually comes from an unset shell variable. If it were ignored, `cancel` would cancel unrelated
    tasks.
    """
    if not text.strip(","):
        raise click.BadParameter("it is empty: pass a value, or omit the option")
    return text


def filters(function: Function) -> Function:
    """Decorator that adds --state, --queue, --type, --label, --name, --owner and --in.

    The command receives them as `filters`, for `endpoints.tasks`.
    """

    @functools.wraps(function)
    def command(*args: Any, **options: Any) -> Any:
        """Collect the given filter options into a single `filters` argument, and call the command."""
        found = {name: options.pop(name) for name in ("states", "queues", "types", "labels", "name", "owner", "array")}
        found["states"] = [word for text in found["states"] for word in text.split(",") if word]
        found["labels"] = dict(found["labels"])
        return function(*args, filters={key: value for key, value in found.items() if value}, **options)

    wrapped: Function = command
    for option in (
        click.option("--in", "array", type=_filter_value, metavar="ID", help="Tasks of this sweep."),
        click.option("--owner", type=_filter_value, metavar="USER", help="Tasks of this user, of `me`, or of `all`."),
        click.option("--name", type=_filter_value, metavar="TEXT", help="Tasks with this name."),
        click.option(
            "--label",
            "labels",
            multiple=True,
            type=PAIR,
            callback=without_conflicts,
            help="Tasks with this label; may be repeated.",
        ),
        click.option("--type", "types", type=_filter_value, multiple=True, metavar="TYPE", help="Tasks of this type."),
        click.option(
            "--queue", "queues", type=_filter_value, multiple=True, metavar="QUEUE", help="Tasks in this queue."
        ),
        click.option(
            "-s",
            "--state",
            "states",
            multiple=True,
            type=_filter_value,
            metavar="STATE",
            shell_complete=_complete_state,
            help="Tasks in this state, such as failed, running, unfinished; may be repeated.",
        ),
    ):
        wrapped = option(wrapped)
    return wrapped


def ended_within_filter(function: Function) -> Function:
    """Decorator that adds --ended-within to a command's `filters`. Apply it below `@filter_options`."""

    @click.option(
        "--ended-within", type=DURATION, metavar="TIME", help="Tasks that finished in the last TIME, such as 15m or 2h."
    )
    @functools.wraps(function)
    def command(*args: Any, ended_within: float | None, filters: dict[str, Any], **options: Any) -> Any:
        if ended_within is not None:
            filters = filters | {"ended_within": f"{ended_within:f}"}
        return function(*args, filters=filters, **options)

    return command


def _task_id(text: str) -> str:
    """Convert an ID to API form: Slurm's array task syntax 100000420_7 becomes 100000420.7."""
    return text.replace("_", ".") if re.fullmatch(r"\d{9,10}_\d+", text) else text


def references(words: Iterable[str]) -> tuple[str, ...]:
    """Convert arguments to task references in API form. Each NAME=VALUES belongs to the preceding sweep."""
    found: list[str] = []
    for word in words:
        if found and CHOICE.match(word):
            found[-1] += f" {word}"
        else:
            found.append(_task_id(word))
    return tuple(found)


def listed_references(text: str) -> tuple[str, ...]:
    """Split an option value into task references. Commas separate tasks, except in `grid.1,3` and `grid lr=1,2`."""
    if NEXT_CHOICE.search(text):
        return (text,)
    found: list[str] = []
    for word in text.split(","):
        is_id = word.isdigit() and len(word) >= SHORT_ID_CHARS
        continues_numbers = bool(found) and "." not in word and NUMBER_CHOICE.search(f"{found[-1]},{word}") is not None
        if continues_numbers and not is_id:
            found[-1] += f",{word}"
        else:
            found.append(word)
    return tuple(map(_task_id, found))


def ids_argument(function: Function) -> Function:
    """Decorator that adds the ID... argument, passed as `ids`."""
    return click.argument(
        "ids",
        nargs=-1,
        metavar="[ID [NAME=VALUES]...]...",
        shell_complete=complete_id,
        callback=lambda ctx, _, words: references(words),
    )(function)


def id_argument(function: Function) -> Function:
    """Decorator that adds the ID argument, passed as `task_id`."""
    return click.argument(
        "task_id", nargs=-1, metavar="ID [NAME=VALUES]...", shell_complete=complete_id, callback=_one_reference
    )(function)


def _one_reference(ctx: click.Context, _: click.Parameter, words: tuple[str, ...]) -> str:
    """Callback for `id_argument`: join the arguments into exactly one reference, or fail."""
    found = references(words)
    if len(found) > 1:
        ctx.fail(f"specify one task or sweep: {found[1]} is another one")
    return given_id(ctx, _, found[0] if found else "")


def given_id(ctx: click.Context, _: click.Parameter, text: str | None) -> str:
    """Callback for a required ID argument: return the ID in API form, or fail with a hint about `last`."""
    return _task_id(text) if text else ctx.fail(f"specify a task. For your newest: {ctx.command_path} last")


def for_each(function: Function) -> Function:
    """Decorate a single-task command so that it runs once per task of a selector such as `last.1-20`."""

    @functools.wraps(function)
    def command(session: Session, task_id: str, **options: Any) -> None:
        for one in session.whole_ids([task_id]) if may_name_several(task_id) else [task_id]:
            function(session, one, **options)

    return command


def selection(ids: tuple[str, ...], filters: dict[str, Any]) -> dict[str, Any]:
    """Return a task selector in API form. Raises UsageError if it is empty, or has both IDs and filters."""
    if ids and filters:
        raise click.UsageError("pass either IDs or filters such as --state, not both")
    if ids:
        return {"ids": list(ids)}
    if not filters:
        raise click.UsageError("specify the tasks: IDs, ID suffixes, `last`, or filters such as --state failed")
    chosen = dict(filters)
    for one, many in (("name", "names"), ("owner", "owners")):
        if one in chosen:
            chosen[many] = [chosen.pop(one)]
    if "array" in chosen:
        chosen["in"] = chosen.pop("array")
    return chosen


def of_yours(chosen: dict[str, Any]) -> str:
    """For a "nothing found" message: return " of yours" if the selector excludes other users' tasks."""
    return "" if "ids" in chosen or "owners" in chosen else " of yours"
