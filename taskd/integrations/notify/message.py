"""Composes the notification for finished tasks: state counts, the main failure reasons, and suggested commands."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct

from taskd.client.answers import Result
from taskd.client.arrays import short_id
from taskd.client.result_table import failure_lines, reason_of, retry_state_options
from taskd.core.tasks.spec import FAILED_STATES

REASONS_MAX = 3  # per array
TASKS_MAX = 10  # Maximum number of unsuccessful tasks listed in one message.
LINE_CHARS_MAX = 300
_FAILED_WORDS = frozenset(state.word for state in FAILED_STATES)

Verdict = Literal["succeeded", "failed", "cancelled"]


class MessageSubject(Struct, frozen=True):
    """The params of a `notify` task.

    Attributes:
        run: The label shared by the tasks of a TOML file.
        is_self_contained: The tasks depend only on each other, so the cause of each skipped step is among them.
    """

    title: str
    run: str = ""
    is_self_contained: bool = False


class NotifyMessage(Struct, frozen=True):
    """A notification, ready to send."""

    title: str
    body: str
    verdict: Verdict


def message_of(subject: MessageSubject, results: Iterable[Result], *, only_failures: bool) -> NotifyMessage | None:
    """Return the notification, or None if there is nothing to report.

    `results` contains each task, and each array followed by its array tasks.
    """
    tasks: list[Result] = []
    entries = defaultdict[str, list[Result]](list)  # by array ID
    for result in results:
        if result.index is None:
            tasks.append(result)
        else:
            entries[tasks[-1].id].append(result)
    # An array is counted as its individual tasks.
    units = [unit for task in tasks for unit in entries.get(task.id, [task])]
    # A skipped step, such as one that runs only after a failure, adds nothing to the outcome of its cause.
    causes = [task for task in tasks if not (subject.is_self_contained and task.reason_code == "dependency")]
    verdict = _verdict(causes, entries)
    # A sweep remains cancelled after a partial retry, but the outcome of that retry is still worth reporting.
    news: list[Result] = []
    for task in causes:
        retried = _uncancelled_retry(task, entries.get(task.id, ()))
        news += retried or [task]
    if _is_cancelled_by_owner(news) or (only_failures and not any(map(_is_unexpected, news))):
        return None
    counts = _counts(units) if len(units) > 1 else _state(units[0])
    lines = [counts, *_reasons(tasks, entries), "", *_next_commands(subject, tasks, bool(entries), verdict)]
    body = "\n".join(_shortened(line) for line in lines)
    return NotifyMessage(_shortened(f"taskd: {subject.title}: {counts}"), body, verdict)


def _verdict(tasks: Sequence[Result], entries: dict[str, list[Result]]) -> Verdict:
    # Use an array's tasks, because the array's own state is "failed" even if one of them was merely cancelled.
    states = {unit.state for task in tasks for unit in entries.get(task.id, [task])}
    if states & _FAILED_WORDS:
        return "failed"
    states.update(task.state for task in tasks)  # A cancelled sweep has no results for its unmaterialized tasks.
    return "succeeded" if states == {"succeeded"} else "cancelled"


def _uncancelled_retry(array: Result, entries: Sequence[Result]) -> list[Result]:
    """Return the tasks of `array` if it is a sweep's latest retry and none of them was cancelled, else []."""
    own = [entry for entry in entries if entry.array == array.id]
    is_newest_retry = not array.retried_as and len(own) < len(entries)
    was_cancelled = any(entry.state == "cancelled" for entry in own)
    return own if is_newest_retry and not was_cancelled else []


def _is_cancelled_by_owner(tasks: Sequence[Result]) -> bool:
    """Whether the owner cancelled everything, and so already knows the outcome."""
    return all(task.state == "cancelled" for task in tasks) and not all(map(_is_unexpected, tasks))


def _is_unexpected(task: Result) -> bool:
    """Whether a task was unsuccessful for any reason other than cancellation by its owner."""
    if task.state == "cancelled":
        return task.reason_code in ("dependency", "administrator")
    return task.state != "succeeded"


def _counts(results: Sequence[Result]) -> str:
    return ", ".join(f"{count:,} {state}" for state, count in Counter(map(_state, results)).most_common())


def _state(result: Result) -> str:
    return result.state.replace("_", " ")


def _reasons(tasks: Sequence[Result], entries: dict[str, list[Result]]) -> list[str]:
    """Explain why tasks did not succeed, for at most TASKS_MAX tasks. `array_tasks` is keyed by array ID."""
    by_task = []
    for task in sorted(tasks, key=lambda task: task.state == "cancelled"):  # Causes come before their effects.
        reasons = failure_lines(entries.get(task.id, ()), REASONS_MAX)
        # For a single array without its own reason, the counts line already shows the state.
        is_in_counts = len(tasks) == 1 and task.id in entries and not task.reason_code
        if not reasons and task.state != "succeeded" and not is_in_counts:
            reasons = [reason_of(task) or _state(task)]
        prefix = f"{task.name or short_id(task.id)}: " if len(tasks) > 1 else ""
        if reasons:
            by_task.append([prefix + reason for reason in reasons])
    lines = [line for reasons in by_task[:TASKS_MAX] for line in reasons]
    if len(by_task) > TASKS_MAX:
        lines.append(f"{len(by_task) - TASKS_MAX:,} more tasks did not succeed")
    return lines


def _next_commands(subject: MessageSubject, tasks: Sequence[Result], has_array: bool, verdict: Verdict) -> list[str]:
    """Return lines that suggest commands to inspect the tasks, fetch their files, and retry them."""
    if len(tasks) == 1:
        which = short_id(tasks[0].id)
        if has_array:
            look = f"taskd results {which}"
        elif tasks[0].attempts:
            look = f"taskd logs {which}"
        else:
            look = f"taskd show {which}"
    elif subject.run:
        which = f"--label {shlex.quote(f'run={subject.run}')}"
        look = f"taskd list {which}"
    else:
        which = "--owner me"
        look = f"taskd list {which}"
    commands = [f"Details: {look}"]
    if len(tasks) == 1 and tasks[0].files:
        commands.append(f"Get the files: taskd fetch {which}")
    selects_only_these_tasks = len(tasks) == 1 or bool(subject.run)
    # A task whose dependency condition failed would be cancelled again if retried.
    was_skipped = verdict == "cancelled" and all(task.is_success or task.reason_code == "dependency" for task in tasks)
    if verdict != "succeeded" and not was_skipped and selects_only_these_tasks:
        states = retry_state_options(tasks) if len(tasks) > 1 else ""
        commands.append(f"Run again: taskd retry {which}{states}")
    return commands


def _shortened(line: str) -> str:
    """Truncate a line and blank out unprintable characters, because reasons come from task output."""
    printable = "".join(char if char.isprintable() else " " for char in line[:LINE_CHARS_MAX])
    return printable + "…" if len(line) > LINE_CHARS_MAX else printable
