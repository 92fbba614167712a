"""Shows task progress: one line that is overwritten in a terminal, otherwise a line every ten seconds."""

import shutil
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

import click

from taskd.cli.output import bar_text, sanitize, short, warn
from taskd.cli.session import parse_response
from taskd.client.arrays import is_array
from taskd.schema.tasks import ProgressView, TaskView

FINISHED_KEYS = ("succeeded", "failed", "cancelled")
LINE_INTERVAL_S = 10.0  # The time between two progress lines in a file or pipe.
REDRAW_S = 0.1  # The time between two redraws in a terminal.


def count_text(count: Mapping[str, int]) -> str:
    """Format an array's progress: "300 of 400  297 succeeded  3 failed  50 running"."""
    states = [f"{count[state]:,} {state}" for state in (*FINISHED_KEYS, "running") if count[state]]
    return "  ".join([f"{_finished_count(count):,} of {count['total']:,}", *states])


def progress_text(task: TaskView) -> str:
    """Format the progress of an array or a running task; empty if unknown."""
    if task.count:
        return count_text(task.count)
    return "" if task.progress is None else _attempt_text(task.progress)


def _attempt_text(progress: ProgressView) -> str:
    """Format a running task's progress: its percentage, its text, and how long it has been stalled."""
    done = "" if progress.fraction is None else f"{progress.fraction:.0%} "
    idle = f": no progress for {progress.idle_s} s" if progress.idle_s else ""
    return (done + sanitize(progress.text)).rstrip() + idle


class ProgressLine:
    """The line that shows the combined progress of the tasks that a command is waiting for.

    An array counts as all of its tasks. A phase is worker activity that delays a task, such as transferring its files.
    An origin is a message that describes what an attempt of a --resume task resumed from.
    """

    def __init__(self, ids: list[str], is_quiet: bool, *, shows_origins: bool = True) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._is_quiet = is_quiet
        self._shows_origins = shows_origins and not is_quiet
        self._has_line = False  # whether the terminal shows a line that will be overwritten
        has_array = any(map(is_array, ids))
        has_several_in_terminal = len(ids) > 1 and self._is_terminal
        self.is_shown = not is_quiet and (has_array or has_several_in_terminal)
        self._counts: dict[str, Mapping[str, int]] = {}  # task counts by state, keyed by array ID
        self._is_single = len(ids) == 1 and not is_array(ids[0])
        self._snapshot_warned_ids: set[str] = set()  # tasks whose snapshot problem was already printed
        self._origins: dict[str, str] = {}  # the last origin that was printed, by task
        self._phases: dict[str, str] = {}  # the current phase, by task ID
        self._has_shown_phase = False
        self._totals = Counter(total=len(ids))
        self._finished_before_wait = 0  # tasks that finished before their sweep's first report
        self._started_at = time.monotonic()
        self._shown_at = -inf if self._is_terminal else self._started_at

    def on_progress(self, task_id: str, report: Mapping[str, Any]) -> None:
        """Update the progress line from a daemon report. Also print, once each, what a task resumed from and any
        snapshot failure.

        A report without `fraction` holds an array's counts by state. Any other is about one task: it is shown in full
        in a terminal if that is the only task, and otherwise only by its phase, such as transferring files.
        """
        if report.get("snapshot_problem") and task_id not in self._snapshot_warned_ids:
            self._snapshot_warned_ids.add(task_id)
            self.clear()
            warn(f"task {short(task_id)}: {sanitize(report['snapshot_problem'])}")
        self.on_origins(task_id, [report.get("origin", "")])
        if "fraction" not in report:
            self.on_count(task_id, report)
        elif self._is_single and self._is_terminal and not self._is_quiet:
            bar = "" if report["fraction"] is None else f"{bar_text(report['fraction'])} "
            self._write(bar + _attempt_text(parse_response(report, ProgressView)))
        elif report.get("phase"):
            self._phases[task_id] = _attempt_text(parse_response(report, ProgressView))
            self._show(is_due=self._is_terminal or not self._has_shown_phase)
            self._has_shown_phase = True
        elif self._phases.pop(task_id, None):
            self._show(is_due=self._is_terminal)

    def on_origins(self, task_id: str, lines: Sequence[str]) -> None:
        """Print what a --resume task's attempts resumed from, skipping the messages that were already printed.

        `lines` has one such message per resumed attempt, oldest first.
        """
        last = self._origins.get(task_id, "")
        first_new = lines.index(last) + 1 if last in lines else 0
        for line in lines[first_new:]:
            if line and self._shows_origins:
                self._origins[task_id] = line
                self.clear()
                warn(f"task {short(task_id)}: {sanitize(line)}")

    def on_count(self, array_id: str, count: Mapping[str, int]) -> None:
        """Replace an array's counts by state in the totals. Until its first report, an array counts as one task."""
        if array_id not in self._counts and is_array(array_id):
            self._finished_before_wait += _finished_count(count) - count.get("cancelled", 0)
        self._totals.subtract(self._counts.get(array_id, {"total": 1}))
        self._totals.update(count)
        self._counts[array_id] = count
        self._show()

    def on_finished(self, task_id: str, state: str) -> None:
        """Count a finished task as an array of size one. Real arrays report through `on_count`."""
        if not is_array(task_id):
            self.on_count(task_id, {"total": 1, state if state in FINISHED_KEYS else "failed": 1})

    def clear(self) -> None:
        """Erase the progress line, so that other text can be printed."""
        if self._has_line:
            click.echo("\r\x1b[K", nl=False, err=True)
            self._has_line = False

    def finish(self) -> None:
        """Print the final state, and leave it on the screen."""
        self.clear()
        click.echo(self._totals_text(), err=True)

    def _show(self, *, is_due: bool = False) -> None:
        """Draw the totals and one task's phase, such as transferring files. Rate-limited unless `is_due`."""
        now = time.monotonic()
        interval_s = REDRAW_S if self._is_terminal else LINE_INTERVAL_S
        is_stale = now - self._shown_at >= interval_s
        if self.is_shown and (is_due or is_stale):
            self._shown_at = now
            text = self._totals_text()
            if phase := next(iter(self._phases.values()), ""):
                text += f"  ({phase})"
            self._write(text)

    def _write(self, text: str) -> None:
        """Overwrite the progress line in a terminal, or append a line to a file or pipe."""
        self.clear()
        columns = shutil.get_terminal_size().columns - 1 if self._is_terminal else None
        click.echo(text[:columns], nl=not self._is_terminal, err=True)
        self._has_line = self._is_terminal

    def _totals_text(self) -> str:
        """Format the totals, and the rate at which tasks completed during this wait."""
        waited_s = time.monotonic() - self._started_at
        rate = (_finished_count(self._totals) - self._totals["cancelled"] - self._finished_before_wait) / waited_s
        text = count_text(self._totals)
        if waited_s > 1 and rate >= 0.1:
            text += f"  {rate:,.1f}/s"
        return text


def _finished_count(count: Mapping[str, int]) -> int:
    return sum(count.get(state, 0) for state in FINISHED_KEYS)
