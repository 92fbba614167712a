"""Waits for tasks, with a progress bar at a terminal, and computes the exit code."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import closing, nullcontext
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING

import click
from msgspec import to_builtins
from msgspec.structs import replace

from taskd.cli.commands.cancel import RETRIED_STATES
from taskd.cli.exit_codes import OUTPUT_MISSING, TIMED_OUT, exit_code_of, print_warnings, sentence, text_of
from taskd.cli.files import report_fetched, report_left
from taskd.cli.output import clean, note, plural, print_json, print_lines, short, warn
from taskd.cli.progress import ProgressLine
from taskd.cli.session import Session
from taskd.cli.sweeps import means_whole_sweep, read_sweeps, warn_of_rest
from taskd.client import endpoints
from taskd.client.answers import Result, decode_result
from taskd.client.arrays import entry_ids, is_array
from taskd.client.left_files import has_left_files
from taskd.client.request import ENDLESS, Deadline
from taskd.client.result_table import failure_lines, memory_advice
from taskd.client.results import MapWindow
from taskd.client.streams import ResultMultiplexer
from taskd.client.submission import groups_of
from taskd.schema.tasks import TaskDetail

if TYPE_CHECKING:
    from taskd.client.files.fetched_files import FetchedFiles

FAILURES_SHOWN_MAX = 10
BUILD_ERROR = "EnvironmentFailed"  # The type of the error of a task whose packages could not be installed.


class Waiting:
    """Waits for the end of tasks, given by whole ids."""

    def __init__(
        self,
        session: Session,
        ids: list[str],
        *,
        is_quiet: bool = False,
        run: str = "",
        typed: Collection[str] | None = None,
        returned: FetchedFiles | None = None,
    ) -> None:
        """`run` is the label of tasks that belong together. If it is given, each task is reported when it ends.

        `typed` are the arguments of `taskd wait`, which also waits for the retries of sweeps: see sweeps.py.
        `returned` writes the files of the tasks.
        """
        session.retry_for()
        self._session = session
        self._ids = ids
        self._run = run
        self._typed = typed
        self._is_quiet = is_quiet
        self._is_timed_out = False
        self._warnings = Counter[str]()
        self._with_left_files: dict[str, Result] = {}
        self._printed_details: set[str] = set()
        self._progress = ProgressLine(ids, is_quiet)
        session.before_warning = self._progress.clear
        self.results: dict[str, Result] = {}
        self._returned = returned

    def run(self, deadline: Deadline = ENDLESS) -> None:
        """Wait until all tasks have ended or the time is up, then print a summary. Raises ApiError, NoDaemon."""
        # To write the files of each entry of an array when it ends, we wait for the entries too.
        array_ids = filter(is_array, self._ids) if self._returned else ()
        details = (self._session.ask(endpoints.task(array_id)) for array_id in array_ids)
        entries = chain.from_iterable(map(entry_ids, details))
        window = MapWindow(groups_of(chain(self._ids, entries), self._progress.on_news), is_ordered=False)
        try:
            with (
                self._returned or nullcontext(),
                closing(ResultMultiplexer(self._session.transport, window, deadline).results()) as results,
            ):
                for result in results:
                    self._warnings.update(result.warnings)
                    if has_left_files(result):
                        self._with_left_files[result.id] = result
                    if self._returned and (result.files or (result.is_success and not is_array(result.id))):
                        self._returned.take(result)
                    elif self._returned:
                        self._returned.compare(result)
                    if self._returned and result.array is not None:
                        continue
                    self.results[result.id] = result
                    self._progress.on_end(result.id, result.state)
                    if self._run and not self._is_quiet:
                        self._progress.clear()
                        self._report_result(self.results[result.id])
            if self._typed is not None:
                self._wait_for_retries(self._typed, deadline)
        except TimeoutError:
            self._is_timed_out = True
        finally:
            self._progress.clear()
        if self._returned is not None or not self._is_quiet:
            print_warnings(self._warnings)
        if self._returned is not None:
            if self._run:
                self._returned.gaps.clear()  # Not all tasks of a TOML file have `fetch`.
            report_fetched(self._returned)
        if not self._is_quiet:
            self._summarise()
            report_left(self._session, list(self._with_left_files.values()))

    def _wait_for_retries(self, typed: Collection[str], deadline: Deadline) -> None:
        """Replace the result of each array that stands for its whole sweep by the end of that sweep."""
        whole = []
        for sweep in read_sweeps(self._session, self._ids, deadline):
            if not means_whole_sweep(sweep, typed):
                self._warn_of_rest(sweep)
            elif sweep.retry_of or sweep.retried_as:
                whole.append((sweep, self.results.pop(sweep.id)))  # If the time runs out, the sweep has not ended.
        whole.sort(key=lambda pair: bool(pair[0].unfinished_arrays))
        for sweep, result in whole:
            state = self._final_state(sweep, deadline)
            self.results[sweep.id] = (
                result if state == result.state else replace(result, state=state, reason="", reason_code="")
            )

    def _warn_of_rest(self, retry: TaskDetail) -> None:
        if not self._is_quiet:
            self._progress.clear()
            warn_of_rest(retry, "wait", self._ids)

    def _final_state(self, sweep: TaskDetail, deadline: Deadline) -> str:
        """Wait until no array of this sweep runs, and return how the sweep has ended. Raises TimeoutError."""

        def show_count(array_id: str, _: object) -> None:
            for whole in read_sweeps(self._session, [array_id], deadline):
                self._progress.on_count(sweep.id, whole.count or {})

        last_ended = sweep.id  # Any array leads to the whole sweep, and this one is the last to be purged.
        unfinished = sweep.unfinished_arrays
        while unfinished:
            window = MapWindow(groups_of(unfinished, show_count), is_ordered=False)
            with closing(ResultMultiplexer(self._session.transport, window, deadline).results()) as results:
                last_ended = list(results)[-1].id
            unfinished = self._session.read(endpoints.task_with_retries(last_ended), TaskDetail).unfinished_arrays
        # Not the state from `task_with_retries`, which leaves out very large retries.
        states = {entry.state for entry in self._entries(last_ended)}
        if not states.isdisjoint(RETRIED_STATES):
            return "failed"
        return "succeeded" if states == {"succeeded"} else "cancelled"

    @property
    def exit_code(self) -> int:
        """For one task its exit code. For several tasks 0 if all succeeded, else 1. 124 if the time was up,
        125 if returned files were not written."""
        if self._is_timed_out:
            return TIMED_OUT
        code = int(bool(self._failures))
        if len(self._ids) == 1:
            code = exit_code_of(to_builtins(self.results[self._ids[0]]))
        return code or (OUTPUT_MISSING if self._returned is not None and self._returned.problem else 0)

    def print_json(self) -> None:
        """Print one document for one task, or a line for each of several."""
        found = [self.results[task_id] for task_id in self._ids if task_id in self.results]
        if len(self._ids) == 1 and found:
            print_json(found[0])
        else:
            print_lines(found)

    def print_result(self) -> None:
        """Print the result of the task as JSON; nothing if it did not succeed."""
        for result in self.results.values():
            if result.state == "succeeded":
                print_json(result.result)

    @cached_property
    def _failures(self) -> list[Result]:
        """The tasks that count as failed, once the wait is over. Finding them may need requests."""
        failures = [result for result in self.results.values() if result.state != "succeeded"]
        is_well = self._run and all(result.reason_code == "dependency" for result in failures)
        return [] if is_well and all(map(self._was_not_needed, failures)) else failures

    def _was_not_needed(self, result: Result) -> bool:
        """Whether a task that a dependency has cancelled waited only for tasks of this run, of which none has failed.
        Then it was for the case of a failure."""
        after = self._session.read(endpoints.task(result.id), TaskDetail).after
        return all(text.rpartition(":")[2] in self.results for text in after)

    def _summarise(self) -> None:
        if self._is_timed_out:
            left = len(self._ids) - len(self.results)
            warn(f"{plural(left, 'task')} of {len(self._ids):,} had not ended in time")
        if any(result.provisional for result in self.results.values()):
            note("provisional: a scheduler that is away may have another result")
        arrays = {sweep.id: sweep for sweep in read_sweeps(self._session, self._ids)}
        for array_id, array in arrays.items():
            if count := array.count:
                if array_id in self.results:
                    count["cancelled"] += count.pop("to_come")  # The entries still to come will never start.
                self._progress.on_count(array_id, count)
        for array_id in filter(is_array, self.results):
            if array_id not in arrays:
                self._progress.on_count(array_id, {})
                self._progress.clear()
                note(f"{short(array_id)} ended so long ago that it was deleted, so its tasks are not counted")
        failures = self._failures
        if self._progress.is_shown:
            self._progress.end()
        elif len(self._ids) == 1 and self.results:
            (result,) = self.results.values()
            if failures:
                warn(sentence(to_builtins(result)))
            else:
                note(text_of(to_builtins(result)))
        if failures and self._run:
            click.echo(f"run again what did not succeed: taskd retry --label run={self._run}", err=True)
        else:
            self._report_failures(failures)
        for array_id in filter(self.results.__contains__, arrays):
            self._report_array(arrays[array_id])

    def _report_failures(self, failures: list[Result]) -> None:
        for result in failures[:FAILURES_SHOWN_MAX]:
            self._report_result(result)
        if len(failures) > FAILURES_SHOWN_MAX:
            warn(f"and {len(failures) - FAILURES_SHOWN_MAX:,} more: taskd list --state failed")

    def _report_result(self, result: Result) -> None:
        """Print how one of several tasks ended, and which entries of an array failed, grouped by reason."""
        if len(self._ids) > 1:
            first_line, _, details = sentence(to_builtins(result)).partition("\n")
            click.echo(f"{'' if self._run else 'taskd: '}{first_line}", err=True)
            self._print_once(details)
        if not is_array(result.id) or result.state == "succeeded":
            return
        if self._session.find(endpoints.task(result.id), TaskDetail) is None:
            return  # It was purged while other tasks still ran.
        name = short(result.id)
        entries = self._entries(result.id)
        lines = failure_lines(entries, FAILURES_SHOWN_MAX)
        for line in lines:
            click.echo(f"  {clean(line)}", err=True)
        failed = [entry for entry in entries if entry.state in RETRIED_STATES]
        for entry in failed:
            if entry.error is not None and entry.error.type == BUILD_ERROR:
                self._print_once("\n".join(clean(entry.error.message, "\n").splitlines()[1:]))
        if failed:
            first = short(failed[0].id, failed[0].array, failed[0].index)
            more_time = " --timeout 0" if any(entry.state == "timed_out" for entry in failed) else ""
            again = "runs them again, without a time limit" if more_time else "runs them again"
            note(f"taskd logs {first} shows the output; taskd retry {name}{more_time} --wait {again}")
        if result.reason_code == "broken_workers":
            warn(clean(result.reason))

    def _report_array(self, array: TaskDetail) -> None:
        """Print what else there is to know about an array that has ended, and how to see its results."""
        if array.type == "command" and self._returned is None:  # Otherwise `run` has seen each entry.
            entries = map(decode_result, self._session.transport.lines(endpoints.results(array.id)))
            self._with_left_files |= {entry.id: entry for entry in entries if has_left_files(entry)}
        reserved_bytes = array.resources.get("memory")
        if reserved_bytes and (advice := memory_advice(self._entries(array.id), reserved_bytes)):
            warn(advice)
        if array.retry_of and self.results[array.id].is_success and array.count and (left := array.count["failed"]):
            warn(f"this retry left out {plural(left, 'failed task')}: taskd retry {short(array.id)}")
        if "names" in (array.array_spec or ()):
            note(f"the table of results: taskd results {short(array.id)}")

    def _entries(self, array_id: str) -> list[Result]:
        return list(map(decode_result, self._session.transport.lines(endpoints.results(array_id))))

    def _print_once(self, details: str) -> None:
        """Print the lines of an error that follow its first one. All tasks of a project have the same message of uv."""
        if details and details not in self._printed_details:
            self._printed_details.add(details)
            click.echo(details, err=True)
