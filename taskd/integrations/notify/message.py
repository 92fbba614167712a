"""Composes the notification for finished tasks: state counts, the main failure reasons, and suggested commands."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct

from taskd.client.arrays import short_id
from taskd.client.responses import Result
from taskd.client.result_table import failure_lines, failure_reason, retry_state_options
from taskd.core.tasks.spec import FAILED_STATES

REASONS_MAX = 3  # per array
TASKS_MAX = 10  # Maximum number of unsuccessful tasks listed in one message.
LINE_CHARS_MAX = 300
_FAILED_STATE_NAMES = frozenset(state.display_name for state in FAILED_STATES)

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


def compose_message(subject: MessageSubject, results: Iterable[Result], *, only_failures: bool) -> NotifyMessage | None:
    """Return the notification, or None if there is nothing to report.

    `results` contains each task, and each array followed by its array tasks.
    """
    tasks: list[Result] = []
    array_tasks = defaultdict[str, list[Result]](list)  # by array ID
    for result in results:
        if result.index is None:
            tasks.append(result)
        else:
            array_tasks[tasks[-1].id].append(result)
    # An array is counted as its individual tasks.
    units = [unit for task in tasks for unit in array_tasks.get(task.id, [task])]
    # A skipped step, such as one that runs only after a failure, adds nothing to the outcome of its cause.
    causes = [task for task in tasks if not (subject.is_self_contained and task.reason_code == "dependency")]
    verdict = _overall_verdict(causes, array_tasks)
    # A sweep remains cancelled after a partial retry, but the outcome of that retry is still worth reporting.
    reportable: list[Result] = []
    for task in causes:
        retried = _reportable_retry_tasks(task, array_tasks.get(task.id, ()))
        reportable += retried or [task]
    if _is_cancelled_by_owner(reportable) or (only_failures and not any(map(_is_unexpected, reportable))):
        return None
    counts = _format_counts(units) if len(units) > 1 else _format_state(units[0])
    lines = [
        counts,
        *_reason_lines(tasks, array_tasks),
        "",
        *_next_commands(subject, tasks, bool(array_tasks), verdict),
    ]
    body = "\n".join(_sanitize_line(line) for line in lines)
    return NotifyMessage(_sanitize_line(f"taskd: {subject.title}: {counts}"), body, verdict)


def _overall_verdict(tasks: Sequence[Result], array_tasks: dict[str, list[Result]]) -> Verdict:
    """Return "failed" if any task failed, "succeeded" if all did, and else "cancelled". `array_tasks` is keyed by array
    ID.
    """
    # Use an array's tasks, because the array's own state is "failed" even if one of them was merely cancelled.
    states = {unit.state for task in tasks for unit in array_tasks.get(task.id, [task])}
    if states & _FAILED_STATE_NAMES:
        return "failed"
    states.update(task.state for task in tasks)  # A cancelled sweep has no results for its unmaterialized tasks.
    return "succeeded" if states == {"succeeded"} else "cancelled"


def _reportable_retry_tasks(array: Result, array_tasks: Sequence[Result]) -> list[Result]:
    """Return the tasks of a sweep's latest retry, so that their outcome is reported instead of the sweep's state.

    A cancelled sweep remains "cancelled" after a partial retry, which would suppress the notification for that retry.
    Returns [] if `array` is not the latest retry, or if any of its tasks was cancelled too.
    """
    retry_tasks = [task for task in array_tasks if task.array == array.id]
    is_latest_retry = not array.retried_as and len(retry_tasks) < len(array_tasks)
    was_cancelled = any(task.state == "cancelled" for task in retry_tasks)
    return retry_tasks if is_latest_retry and not was_cancelled else []


def _is_cancelled_by_owner(tasks: Sequence[Result]) -> bool:
    """Whether the owner cancelled everything, and so already knows the outcome."""
    return all(task.state == "cancelled" for task in tasks) and not all(map(_is_unexpected, tasks))


def _is_unexpected(task: Result) -> bool:
    """Whether a task was unsuccessful for any reason other than cancellation by its owner."""
    if task.state == "cancelled":
        return task.reason_code in ("dependency", "administrator")
    return task.state != "succeeded"


def _format_counts(results: Sequence[Result]) -> str:
    return ", ".join(f"{count:,} {state}" for state, count in Counter(map(_format_state, results)).most_common())


def _format_state(result: Result) -> str:
    return result.state.replace("_", " ")


def _reason_lines(tasks: Sequence[Result], array_tasks: dict[str, list[Result]]) -> list[str]:
    """Explain why tasks did not succeed, for at most TASKS_MAX tasks. `array_tasks` is keyed by array ID."""
    by_task = []
    for task in sorted(tasks, key=lambda task: task.state == "cancelled"):  # Causes come before their effects.
        reasons = failure_lines(array_tasks.get(task.id, ()), REASONS_MAX)
        # For a single array without its own reason, the counts line already shows the state.
        is_in_counts = len(tasks) == 1 and task.id in array_tasks and not task.reason_code
        if not reasons and task.state != "succeeded" and not is_in_counts:
            reasons = [failure_reason(task) or _format_state(task)]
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
        selector = short_id(tasks[0].id)
        if has_array:
            inspect_command = f"taskd results {selector}"
        elif tasks[0].attempts:
            inspect_command = f"taskd logs {selector}"
        else:
            inspect_command = f"taskd show {selector}"
    elif subject.run:
        selector = f"--label {shlex.quote(f'run={subject.run}')}"
        inspect_command = f"taskd list {selector}"
    else:
        selector = "--owner me"
        inspect_command = f"taskd list {selector}"
    commands = [f"Details: {inspect_command}"]
    if len(tasks) == 1 and tasks[0].files:
        commands.append(f"Get the files: taskd fetch {selector}")
    selects_only_these_tasks = len(tasks) == 1 or bool(subject.run)
    # A task whose dependency condition failed would be cancelled again if retried.
    was_skipped = verdict == "cancelled" and all(task.is_success or task.reason_code == "dependency" for task in tasks)
    if verdict != "succeeded" and not was_skipped and selects_only_these_tasks:
        states = retry_state_options(tasks) if len(tasks) > 1 else ""
        commands.append(f"Run again: taskd retry {selector}{states}")
    return commands


def _sanitize_line(line: str) -> str:
    """Truncate a line and blank out unprintable characters, because reasons come from task output."""
    printable = "".join(char if char.isprintable() else " " for char in line[:LINE_CHARS_MAX])
    return printable + "…" if len(line) > LINE_CHARS_MAX else printable
