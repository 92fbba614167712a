"""Options that select tasks: by ID, ID suffix, `last`, or filters."""

import functools
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import click

from taskd.cli.output import short
from taskd.cli.parameters import DURATION, PAIR, reject_conflicting_pairs
from taskd.cli.session import Session, daemon_completer
from taskd.client.arrays import SHORT_ID_CHARS, may_select_several
from taskd.util.formats.value_lists import INDEX_SELECTOR, NEXT_SELECTOR, SELECTOR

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
    yield "last", "the latest"
    for task in islice(session.tasks({}, RECENT_TASKS), RECENT_TASKS):
        yield short(task.id), f"{task.state}: {task.name or task.command}"


complete_id = daemon_completer(_recent_ids)


def _complete_state(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    return [state for state in STATES if state.startswith(incomplete)]


def _require_non_empty(text: str) -> str:
    """Return a filter option's value, rejecting an empty one.

    An empty value usually comes from an unset shell variable. If it were ignored, `cancel` would cancel unrelated
    tasks.
    """
    if not text.strip(","):
        raise click.BadParameter("the value is empty: pass a value, or omit the option")
    return text


def filter_options(function: Function) -> Function:
    """Decorator that adds --state, --queue, --type, --label, --name, --owner and --in.

    The command receives them as `filters`, for `endpoints.tasks`.
    """

    @functools.wraps(function)
    def command(*args: Any, **options: Any) -> Any:
        values = {name: options.pop(name) for name in ("states", "queues", "types", "labels", "name", "owner", "array")}
        values["states"] = [state for text in values["states"] for state in text.split(",") if state]
        values["labels"] = dict(values["labels"])
        return function(*args, filters={key: value for key, value in values.items() if value}, **options)

    wrapped: Function = command
    for option in (
        click.option("--in", "array", type=_require_non_empty, metavar="ID", help="Tasks of this sweep."),
        click.option(
            "--owner", type=_require_non_empty, metavar="USER", help="Tasks of this user, of `me`, or of `all`."
        ),
        click.option("--name", type=_require_non_empty, metavar="TEXT", help="Tasks with this name."),
        click.option(
            "--label",
            "labels",
            multiple=True,
            type=PAIR,
            callback=reject_conflicting_pairs,
            help="Tasks with this label; may be repeated.",
        ),
        click.option(
            "--type", "types", type=_require_non_empty, multiple=True, metavar="TYPE", help="Tasks of this type."
        ),
        click.option(
            "--queue", "queues", type=_require_non_empty, multiple=True, metavar="QUEUE", help="Tasks in this queue."
        ),
        click.option(
            "-s",
            "--state",
            "states",
            multiple=True,
            type=_require_non_empty,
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


def _normalize_task_id(text: str) -> str:
    """Convert an ID to API form: Slurm's array task syntax 100000420_7 becomes 100000420.7."""
    return text.replace("_", ".") if re.fullmatch(r"\d{9,10}_\d+", text) else text


def parse_references(arguments: Iterable[str]) -> tuple[str, ...]:
    """Convert arguments to task references in API form. Each NAME=VALUES belongs to the preceding sweep."""
    result: list[str] = []
    for argument in arguments:
        if result and SELECTOR.match(argument):
            result[-1] += f" {argument}"
        else:
            result.append(_normalize_task_id(argument))
    return tuple(result)


def parse_reference_list(text: str) -> tuple[str, ...]:
    """Split an option value into task references. Commas separate tasks, except in `grid.1,3` and `grid lr=1,2`."""
    if NEXT_SELECTOR.search(text):
        return (text,)
    result: list[str] = []
    for part in text.split(","):
        is_id = part.isdigit() and len(part) >= SHORT_ID_CHARS
        continues_indexes = (
            bool(result) and "." not in part and INDEX_SELECTOR.search(f"{result[-1]},{part}") is not None
        )
        if continues_indexes and not is_id:
            result[-1] += f",{part}"
        else:
            result.append(part)
    return tuple(map(_normalize_task_id, result))


def ids_argument(function: Function) -> Function:
    """Decorator that adds the ID... argument, passed as `ids`."""
    return click.argument(
        "ids",
        nargs=-1,
        metavar="[ID [NAME=VALUES]...]...",
        shell_complete=complete_id,
        callback=lambda ctx, _, arguments: parse_references(arguments),
    )(function)


def id_argument(function: Function) -> Function:
    """Decorator that adds the ID argument, passed as `task_id`."""
    return click.argument(
        "task_id", nargs=-1, metavar="ID [NAME=VALUES]...", shell_complete=complete_id, callback=_one_reference
    )(function)


def _one_reference(ctx: click.Context, _: click.Parameter, arguments: tuple[str, ...]) -> str:
    """Click callback that combines the arguments into one task or sweep reference, or fails with a usage error.

    A reference can span several arguments, such as a sweep's ID followed by `lr=0.1`.
    """
    parsed = parse_references(arguments)
    if len(parsed) > 1:
        ctx.fail(f"specify one task or sweep: unexpected argument {parsed[1]}")
    return require_id(ctx, _, parsed[0] if parsed else "")


def require_id(ctx: click.Context, _: click.Parameter, text: str | None) -> str:
    """Callback for a required ID argument: return the ID in API form, or fail with a hint about `last`."""
    return _normalize_task_id(text) if text else ctx.fail(f"specify a task. For your latest: {ctx.command_path} last")


def for_each_selected_task(function: Function) -> Function:
    """Decorate a single-task command so that it runs once per task of a selector such as `last.1-20`."""

    @functools.wraps(function)
    def command(session: Session, task_id: str, **options: Any) -> None:
        for selected_id in session.resolve_ids([task_id]) if may_select_several(task_id) else [task_id]:
            function(session, selected_id, **options)

    return command


def build_selector(ids: tuple[str, ...], filters: dict[str, Any]) -> dict[str, Any]:
    """Return a task selector in API form. Raises UsageError if it is empty, or has both IDs and filters."""
    if ids and filters:
        raise click.UsageError("pass either IDs or filters such as --state, not both")
    if ids:
        return {"ids": list(ids)}
    if not filters:
        raise click.UsageError("specify the tasks: IDs, ID suffixes, `last`, or filters such as --state failed")
    selector = dict(filters)
    for singular, plural_name in (("name", "names"), ("owner", "owners")):
        if singular in selector:
            selector[plural_name] = [selector.pop(singular)]
    if "array" in selector:
        selector["in"] = selector.pop("array")
    return selector


def ownership_suffix(selector: dict[str, Any]) -> str:
    """For a "nothing found" message: return " of yours" if the selector excludes other users' tasks."""
    return "" if "ids" in selector or "owners" in selector else " of yours"
