"""Waits for tasks, with a progress bar in a terminal, and computes the exit code."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, nullcontext
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING

import click
from msgspec import UNSET, to_builtins
from msgspec.structs import replace

from taskd.cli.commands.cancel import RETRIED_STATES
from taskd.cli.exit_codes import (
    OUTPUT_MISSING,
    TIMED_OUT,
    exit_code_for_result,
    outcome_text,
    print_warnings,
    task_outcome_text,
)
from taskd.cli.files import report_fetched, report_leftover_files
from taskd.cli.output import note, plural, print_json, print_json_lines, sanitize, short, warn, wrap_for_terminal
from taskd.cli.progress import ProgressLine
from taskd.cli.session import Session
from taskd.client import endpoints
from taskd.client.arrays import array_task_id, array_task_ids, is_array
from taskd.client.files.cut_through import prefetch_results
from taskd.client.leftover_files import has_leftover_files, may_have_results
from taskd.client.request import NO_DEADLINE, Deadline, Json
from taskd.client.responses import Result, decode_result
from taskd.client.result_table import failure_lines, memory_advice, retry_state_options
from taskd.client.results import MapWindow
from taskd.client.streams import ResultMultiplexer
from taskd.client.submission import chunk_ids
from taskd.errors import short_list
from taskd.schema.tasks import TaskDetail

if TYPE_CHECKING:
    from taskd.client.files.fetched_files import FetchedFiles
    from taskd.client.files.retried_files import RetriedFiles

ORIGINS_SHOWN_MAX = 10
FAILURES_SHOWN_MAX = 10
CANCELLED_LISTED_MAX = 3
BUILD_ERROR = "EnvironmentFailed"  # The error type of a task whose packages could not be installed.
MEMORY_ERROR = "OutOfMemory"


class TaskWaiter:
    """Waits for tasks and sweeps, given by full ID, to finish."""

    def __init__(
        self,
        session: Session,
        ids: list[str],
        *,
        is_quiet: bool = False,
        run: str = "",
        fetched: FetchedFiles | None = None,
        retried: RetriedFiles | None = None,
        shows_origins: bool = True,
    ) -> None:
        """`run` is the label shared by a pipeline's tasks. If it is given, each task is reported as it finishes.

        `fetched` or `retried` writes the tasks' files.
        """
        session.retry_for()
        self._session = session
        self._ids = ids
        self._run_label = run
        self._is_quiet = is_quiet
        self._is_timed_out = False
        self._warnings = Counter[str]()
        self._results_with_leftovers: dict[str, Result] = {}
        self._printed_details: set[str] = set()
        self._progress = ProgressLine(ids, is_quiet, shows_origins=shows_origins)
        session.before_warning = self._progress.clear
        self.results: dict[str, Result] = {}
        self._sweeps: dict[str, TaskDetail] = {}  # finished sweeps, by their ID in `ids`
        self._cause_lines_by_sweep: dict[str, list[str]] = {}  # the summary lines for each sweep's failures
        self._advice: list[str] = []
        self._ids_with_files: list[str] = []  # the tasks and sweeps that returned files
        self._fetched_files = fetched
        self._retried_files = retried

    def run(self, deadline: Deadline = NO_DEADLINE) -> None:
        """Wait until all tasks finish or the deadline expires, then print a summary. Raises ApiError, NoDaemon."""
        downloading_ids = self._ids_with_downloads()
        self._wait_for_results(downloading_ids, deadline)
        if downloading_ids or not self._is_quiet:
            print_warnings(self._warnings)
        if self._fetched_files is not None:
            if self._run_label:
                self._fetched_files.no_files_reasons.clear()  # Not all tasks of a TOML file have `fetch`.
            report_fetched(self._fetched_files)
        if not self._is_quiet:
            report_leftover_files(self._session, list(self._results_with_leftovers.values()))
            self._print_summary()

    def _ids_with_downloads(self) -> Collection[str]:
        """Return the tasks and arrays whose result files are downloaded during the wait."""
        if self._fetched_files:
            return self._ids
        return self._retried_files.writers if self._retried_files else ()

    def _wait_for_results(self, downloading_ids: Collection[str], deadline: Deadline) -> None:
        """Record each result and download its files, until all have arrived or the deadline expires."""

        def on_progress(task_id: str, progress: Json) -> None:
            self._progress.on_progress(task_id, progress)
            if task_id in downloading_ids:
                prefetch_results(self._session.transport, progress)

        # Also wait for the individual array tasks, so that each one's files are written as soon as it finishes.
        array_ids = filter(is_array, downloading_ids)
        details = (self._session.call(endpoints.task(array_id)) for array_id in array_ids)
        awaited = set(self._ids)
        array_tasks = (
            array_task for array in details for array_task in array_task_ids(array) if array_task not in awaited
        )
        window = MapWindow(chunk_ids(chain(self._ids, array_tasks), on_progress), is_ordered=False)
        try:
            with (
                self._fetched_files or nullcontext(),
                closing(ResultMultiplexer(self._session.transport, window, deadline).results()) as results,
            ):
                for result in results:
                    self._collect_files(result)
                    if result.id in awaited:
                        self._on_finished(result)
                self._download_retry_files()
        except TimeoutError:
            self._is_timed_out = True
        finally:
            self._progress.clear()

    @property
    def exit_code(self) -> int:
        """A single task's exit code; for several tasks, 0 if all succeeded, else 1.

        It is 124 if the wait timed out, and 125 if result files were not written.
        """
        if self._is_timed_out:
            return TIMED_OUT
        code = int(bool(self._failures))
        if len(self._ids) == 1:
            code = exit_code_for_result(to_builtins(self.results[self._ids[0]]))
        if code == 0 and self._fetched_files is not None and self._fetched_files.problem:
            return OUTPUT_MISSING
        return code

    def print_json(self) -> None:
        """Print one document for a single task, or one line per task for several."""
        finished = (self.results[task_id] for task_id in self._ids if task_id in self.results)
        completed = [replace(result, result=UNSET) if result.hidden else result for result in finished]
        if len(self._ids) == 1 and completed:
            print_json(completed[0])
        else:
            print_json_lines(completed)

    def print_result(self) -> None:
        """Print the result of the task as JSON; nothing if it did not succeed."""
        for result in self.results.values():
            if result.state == "succeeded":
                print_json(result.result)

    # -- When a task finishes ------------------------------------------------------------------------------------------

    def _collect_files(self, result: Result) -> None:
        """Collect a finished task's warnings and leftover files, and download its --fetch files if requested."""
        self._warnings.update(result.warnings)
        if has_leftover_files(result):
            self._results_with_leftovers[result.id] = result
        if self._retried_files:
            self._retried_files.fetch_result(result)
        elif self._fetched_files:
            is_successful_task = result.is_success and not is_array(result.id)
            if is_successful_task or may_have_results(result):
                self._fetched_files.fetch_result(result)
            else:
                self._fetched_files.register_for_conflicts(result)

    def _download_retry_files(self) -> None:
        """Download the files of array tasks that were retried during the wait.

        Each retry is passed on under the original array task's ID. Otherwise the two would look like different tasks
        that return the same file names.
        """
        if not self._fetched_files:
            return
        for sweep in self._sweeps.values():
            if not sweep.newest_retry:
                continue
            for array_task in self._read_array_tasks(sweep.id):
                if array_task.array != sweep.id and array_task.index is not None:
                    first_id = array_task_id(sweep.id, array_task.index)
                    self._collect_files(replace(array_task, id=first_id, array=sweep.id))
                    self._results_with_leftovers.pop(first_id, None)
                    if has_leftover_files(array_task):
                        self._results_with_leftovers[array_task.id] = array_task

    def _on_finished(self, result: Result) -> None:
        """Record the result of an awaited task or sweep, and update the progress. A pipeline also prints a line."""
        self.results[result.id] = result
        self._progress.on_origins(result.id, result.origins)
        self._progress.on_finished(result.id, result.state)
        if may_have_results(result):
            self._ids_with_files.append(result.id)
        # Read a sweep immediately, because it may be purged before the other tasks finish.
        if is_array(result.id) and (sweep := self._session.find(endpoints.task(result.id), TaskDetail)):
            self._sweeps[result.id] = sweep
            self._progress.on_count(result.id, sweep.count or {})
            if not (self._is_quiet or result.hidden) and result.reason_code != "dependency":
                self._prepare_sweep_summary(sweep)
        if self._run_label and not self._is_quiet and result.reason_code != "dependency":
            self._progress.clear()
            click.echo(task_outcome_text(to_builtins(result)).partition("\n")[0], err=True)

    def _prepare_sweep_summary(self, sweep: TaskDetail) -> None:
        """Collect a finished sweep's failure causes, warnings and advice for the summary, and print its restarts.

        A sweep may be large, so its array tasks are read only if they can add something.
        """
        reserved_bytes = sweep.resources.get("memory")
        # If files are fetched, we have already seen each task.
        may_have_leftovers = sweep.type == "command" and self._fetched_files is None
        needs_array_tasks = sweep.state != "succeeded" or reserved_bytes or may_have_leftovers or sweep.resume
        array_tasks = self._read_outcomes(sweep) if needs_array_tasks else []
        self._print_origins(array_tasks)
        if may_have_leftovers:
            self._results_with_leftovers |= {
                array_task.id: array_task for array_task in array_tasks if has_leftover_files(array_task)
            }
        self._cause_lines_by_sweep[sweep.id] = self._cause_lines(array_tasks)
        if reserved_bytes and (advice := memory_advice(array_tasks, reserved_bytes)):
            self._warnings[advice] = 1
        self._add_sweep_advice(sweep, array_tasks)

    def _add_sweep_advice(self, sweep: TaskDetail, array_tasks: list[Result]) -> None:
        """Add the commands that show a finished sweep's output and results, and that retry its failed tasks."""
        name = short(sweep.sweep or sweep.id)
        if failed := [array_task for array_task in array_tasks if array_task.state in RETRIED_STATES]:
            self._advice.append(f"see the output: taskd logs {name}.{failed[0].index}")
            if not self._run_label:
                selector = (
                    f"--in {name}" if any(array_task.state == "cancelled" for array_task in array_tasks) else name
                )
                self._advice.append(
                    f"run the failed tasks again: taskd retry {selector}{_retry_options(failed)} --wait"
                )
        if "names" in (sweep.array_spec or ()) and not self._run_label:
            self._advice.append(f"the table of results: taskd results {name}")

    def _print_origins(self, array_tasks: Sequence[Result]) -> None:
        """For a --resume sweep: print what each restarted task resumed from."""
        restarted = [array_task for array_task in array_tasks if array_task.origins]
        for array_task in restarted[:ORIGINS_SHOWN_MAX]:
            self._progress.on_origins(array_task.id, array_task.origins[-1:])
        if len(restarted) > ORIGINS_SHOWN_MAX:
            warn(f"{len(restarted):,} tasks were restarted in total. `taskd show` shows where each resumed from")

    def _read_outcomes(self, sweep: TaskDetail) -> list[Result]:
        """Read a sweep's array tasks for the final summary, dropping their potentially large results and files.

        Also records whether any of them returned files, so that the summary can suggest `taskd fetch`.
        """
        array_tasks = []
        has_files = False
        for array_task in self._read_array_tasks(sweep.id):
            array_tasks.append(replace(array_task, result=None, files=None))
            has_files |= may_have_results(array_task)
        if has_files:
            self._ids_with_files.append(sweep.sweep or sweep.id)
        return array_tasks

    def _read_array_tasks(self, array_id: str) -> Iterator[Result]:
        return map(decode_result, self._session.transport.lines(endpoints.results(array_id)))

    def _cause_lines(self, array_tasks: Sequence[Result]) -> list[str]:
        """Return the summary lines on why array tasks failed, with the details of each failed package installation."""
        lines = [
            f"  {wrap_for_terminal(sanitize(line), '    ')}" for line in failure_lines(array_tasks, FAILURES_SHOWN_MAX)
        ]
        for array_task in array_tasks:
            if array_task.error is not None and array_task.error.type == BUILD_ERROR:
                lines += self._unprinted_detail_lines(sanitize(array_task.error.message, "\n").partition("\n")[2])
        return lines

    def _unprinted_detail_lines(self, details: str) -> list[str]:
        """Return the lines of an error's details the first time they are seen, and nothing after that.

        If a project's packages cannot be installed, all its tasks have the same long message.
        """
        if details in self._printed_details:
            return []
        self._printed_details.add(details)
        return details.splitlines()

    # -- The summary ---------------------------------------------------------------------------------------------------

    @cached_property
    def _failures(self) -> list[Result]:
        """The tasks that count as failed once the wait is over. Computing this may send requests.

        A pipeline has no failures if the only steps that it skipped were its failure handlers.
        """
        failures = [result for result in self.results.values() if result.state != "succeeded"]
        only_skipped_steps = self._run_label and all(result.reason_code == "dependency" for result in failures)
        return [] if only_skipped_steps and all(map(self._is_skipped_failure_handler, failures)) else failures

    def _is_skipped_failure_handler(self, result: Result) -> bool:
        """Whether a skipped pipeline task was meant to run only after a failure, so that skipping it is not an error.

        That is the case if all its dependencies are among the awaited tasks, because the caller has checked that none
        of those failed.
        """
        after = self._session.read(endpoints.task(result.id), TaskDetail).after
        known = {*self.results, *(sweep.newest_retry for sweep in self._sweeps.values())}
        return all(text.rpartition(":")[2] in known for text in after)

    def _print_summary(self) -> None:
        """Print the final counts, the advice, the tasks cancelled by a dependency, and the failures.

        The failures come last, because the user looks there first.
        """
        if self._is_timed_out:
            unfinished_count = len(self._ids) - len(self.results)
            warn(f"{plural(unfinished_count, 'task')} of {len(self._ids):,} did not finish in time")
        if any(result.provisional for result in self.results.values()):
            note("provisional: a scheduler that is offline may have a different result")
        if self._progress.is_shown:
            self._progress.finish()
        if self._ids_with_files and not (self._fetched_files or self._retried_files):
            selector = short(self._ids_with_files[0]) if len(self._ids_with_files) == 1 else "ID"
            click.echo(f"get the returned files: taskd fetch {selector}", err=True)
        if len(self._ids) == 1 and not self._progress.is_shown:
            for result in self.results.values():
                if self._failures:
                    warn(task_outcome_text(to_builtins(result)))
                else:
                    note(outcome_text(to_builtins(result)))
            return
        self._print_advice_and_failures()

    def _print_advice_and_failures(self) -> None:
        """Print the closing summary of a wait: advice, a retry command, cancelled dependents, and the failures."""
        for advice in self._advice[:FAILURES_SHOWN_MAX]:
            note(advice)
        causes, effects = self._causes_and_effects()
        if causes and self._run_label:
            command = f"taskd retry --label run={self._run_label}{retry_state_options(self._failures)}"
            click.echo(f"retry the tasks that did not succeed: {command}", err=True)
        if effects:
            names = short_list([sanitize(result.name) or short(result.id) for result in effects], CANCELLED_LISTED_MAX)
            click.echo(f"{'cancelled because of an earlier task' if causes else 'not needed'}: {names}", err=True)
        for line in self._failure_lines(causes):
            click.echo(line, err=True)

    def _causes_and_effects(self) -> tuple[list[Result], list[Result]]:
        """Split the failures into root causes and tasks that finished only because of a dependency."""
        causes = [result for result in self._failures if result.reason_code != "dependency"]
        finished = (self.results[task_id] for task_id in self._ids if task_id in self.results)
        effects = [result for result in finished if result.reason_code == "dependency"]
        if not causes:  # The real cause is not among these failures, so the first of them is explained instead.
            causes = self._failures[:1]
            effects = [result for result in effects if result not in causes]
        return causes, effects

    def _failure_lines(self, failures: list[Result]) -> Iterator[str]:
        """Yield the summary lines for failures: first whole tasks and sweeps, then individually awaited array tasks."""
        top_level = [result for result in failures if result.index is None]
        if len(top_level) > FAILURES_SHOWN_MAX:
            yield f"taskd: {len(top_level):,} tasks did not succeed. These are the first {FAILURES_SHOWN_MAX}:"
        for result in top_level[:FAILURES_SHOWN_MAX]:
            first_line, _, details = task_outcome_text(to_builtins(result)).partition("\n")
            if len(self._ids) > 1 or result.reason_code in ("dependency", "administrator"):
                yield first_line if self._run_label else f"taskd: {first_line}"
            yield from self._unprinted_detail_lines(details)
            yield from self._cause_lines_by_sweep.get(result.id, ())
            if len(self._ids) == 1 and result.reason_code == "broken_workers":
                yield f"taskd: {sanitize(result.reason)}"
        array_tasks = [result for result in self.results.values() if result.index is not None]
        array_tasks.sort(key=lambda array_task: array_task.index or 0)
        if cancelled := sum(array_task.state == "cancelled" for array_task in array_tasks):
            yield f"  {cancelled:,} cancelled"
        yield from self._cause_lines(array_tasks)


def _retry_options(failed: Sequence[Result]) -> str:
    """Return the options to add to a suggested `taskd retry`, so that it does not hit the same limits again."""
    ran_out_of_memory = any(
        array_task.error is not None and array_task.error.type == MEMORY_ERROR for array_task in failed
    )
    timed_out = any(array_task.state == "timed_out" for array_task in failed)
    return (" --memory SIZE" if ran_out_of_memory else "") + (" --timeout 0" if timed_out else "")
