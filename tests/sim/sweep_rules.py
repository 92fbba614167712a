"""Checks invariants 13 to 16 and 57, which cover arrays, array tasks and dependencies.

Each commit is checked when it is requested, against what its leader knows: its disk plus the commit itself.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Literal

from taskd.core import effects as fx
from taskd.core.tasks.arrays import (
    array_task_id,
    array_task_id_prefix,
    array_task_index,
    indexes_from,
    is_array,
    is_array_task,
)
from taskd.core.tasks.spec import ArraySpec, Condition, TaskState
from taskd.protocol.messages import CommitId, TaskRow
from taskd.scheduler.leader import arrays as arrays_module
from tests.sim.rows import is_final, record_of, spec_of
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.invariants import InvariantChecker

Find = Callable[[bytes], TaskRow | None]
End = Literal["success", "failure", "skipped"]
_HAS_CONDITIONS = b"\xa5after"  # Occurs in the msgpack encoding of a spec that has conditions.


def array_of(row: TaskRow) -> ArraySpec:
    array = spec_of(row.spec).array
    assert array is not None
    return array


def was_cancelled(array: TaskRow) -> bool:
    """Whether some tasks of the array may never be materialized: a dependency failed, it was cancelled, or too many
    failed.
    """
    return array.state == TaskState.CANCELLED or record_of(array.record).cancel_requested


def conditions_of(row: TaskRow) -> tuple[Condition, ...]:
    """Return a task's dependency conditions. Array tasks have none, because their array holds them."""
    return spec_of(row.spec).after if _HAS_CONDITIONS in row.spec and not is_array_task(row.id) else ()


def allows(condition: Condition, end: End) -> bool:
    if end == "skipped":
        return condition.allows_success and condition.allows_failure
    return condition.allows_success if end == "success" else condition.allows_failure


def end_of(task_id: bytes, find: Find) -> End | None:
    """Return how a task or a whole sweep finished, or None if it is unfinished or incomplete."""
    is_success = has_succeeded(task_id, find)
    if is_success is None:
        return None
    rows = arrays_of_sweep(task_id, find) if is_array(task_id) else [find(task_id)]
    if all(row is not None and record_of(row.record).is_skipped for row in rows):
        return "skipped"
    return "success" if is_success else "failure"


def arrays_of_sweep(array_id: bytes, find: Find) -> list[TaskRow]:
    """Return the existing arrays of a sweep, newest first."""
    row = find(array_id)
    while row is not None and (later := find(row.retried_as)) is not None:
        row = later
    arrays = []
    while row is not None:
        arrays.append(row)
        row = find(spec_of(row.spec).retry_of)
    return arrays


def current_array_tasks(arrays: list[TaskRow]) -> list[tuple[TaskRow, bytes]]:
    """Return, for each index of a sweep, the newest array that contains it and the array task's ID."""
    newest = {index: row for row in reversed(arrays) for index in indexes_from(array_of(row), 0)}
    return [(row, array_task_id(row.id, index)) for index, row in newest.items()]


def is_sweep_incomplete(array_id: bytes, find: Find) -> bool:
    """Whether the sweep is missing an array, or an array task that was once materialized."""
    arrays = arrays_of_sweep(array_id, find)
    if not arrays or arrays[0].retried_as or spec_of(arrays[-1].spec).retry_of:
        return True
    return any(
        is_final(row) and not was_cancelled(row) and not find(array_task)
        for row, array_task in current_array_tasks(arrays)
    )


def has_succeeded(task_id: bytes, find: Find) -> bool | None:
    """Return whether a task or a whole sweep succeeded, or None if it is unfinished or incomplete."""
    if not is_array(task_id):
        row = find(task_id)
        return row.state == TaskState.SUCCEEDED if row is not None and is_final(row) else None
    arrays = arrays_of_sweep(task_id, find)
    if not all(map(is_final, arrays)) or is_sweep_incomplete(task_id, find):
        return None
    array_tasks = [array_task for row, array_task in current_array_tasks(arrays) if row.state != TaskState.SUCCEEDED]
    return arrays[0].state == TaskState.SUCCEEDED and all(has_succeeded(array_task, find) for array_task in array_tasks)


class SweepRules:
    """Checks a leader's commits against the rules for arrays and dependencies."""

    def __init__(self, checker: InvariantChecker) -> None:
        self._checker = checker
        self._released: dict[bytes, None] = {}  # Tasks whose conditions held when some leader released them.
        # (task, upstream) pairs whose upstream was already gone at submission.
        self._missed: dict[tuple[bytes, bytes], None] = {}
        # Sweep results from before a retry reopened the sweep. A leader may have read one just in time.
        self._earlier_results: set[tuple[bytes, End | None]] = set()
        self._finished_utc: dict[bytes, float] = {}  # When each task first finished, on any leader.
        self._past_delay: set[bytes] = set()

    def check_commit(self, host: Host, commit: fx.Commit, commit_id: CommitId) -> None:
        written = {row.id: row for row in (*commit.inserted, *commit.updated)}
        rows = host.database.rows

        def find(task_id: bytes) -> TaskRow | None:
            return written.get(task_id) or rows.get(task_id)

        for row in (*written.values(), *commit.replicated):
            if is_array(row.id) and row.id in rows:
                end = end_of(row.id, rows.get)
                self._earlier_results.update((array.id, end) for array in arrays_of_sweep(row.id, rows.get))
        for row in filter(is_final, written.values()):
            self._finished_utc[row.id] = min(row.finished_s, self._finished_utc.get(row.id, row.finished_s))
        for row in written.values():
            if conditions_of(row):
                self._check_conditions(host, row, find, commit_id)
                self._check_delay(host, row)
            if is_array(row.id) and is_final(row) and record_of(row.record).decided == commit_id:
                self._check_array_finished(host, row, find)
        self._check_new_array_tasks(host, commit.inserted, find, commit_id)
        if commit.purged:
            # A task submitted during a purge may depend on a purged task, and will find it gone.
            known = {task_id: written.get(task_id, row) for task_id, row in rows.items()}
            self._check_purged(host, known, commit.purged)

    # -- Conditions --------------------------------------------------------------------------------------------------

    def _check_conditions(self, host: Host, row: TaskRow, find: Find, commit_id: CommitId) -> None:
        """Check that a waiting task is released or cancelled only as its conditions allow. A release by one leader
        counts for all.
        """
        old = host.database.rows.get(row.id)
        conditions = conditions_of(row)
        if row.state == TaskState.WAITING:
            if old is None:
                self._missed.update(((row.id, it.id), None) for it in conditions if self._is_gone(host, it, find))
            return
        record = record_of(row.record)
        was_evaluated = row.id in self._released or (is_final(row) and record.decided != commit_id)
        if was_evaluated or (old is not None and old.state != TaskState.WAITING):
            return
        gone = {it for it in conditions if (row.id, it.id) in self._missed or self._is_gone(host, it, find)}
        if not is_final(row):
            early = ", ".join(short(it.id) for it in conditions if not self._is_satisfied(it, find, it in gone))
            if early:
                raise Violation("13", f"{host.name} releases {short(row.id)} before {early} allows it")
            self._released[row.id] = None
        elif row.state == TaskState.CANCELLED and not (record.cancel_requested or gone):
            upstreams = ", ".join(short(it.id) for it in conditions)
            if not any(False in self._verdicts(it, find) for it in conditions):
                raise Violation(
                    "13", f"{host.name} cancels {short(row.id)}, although it may still wait for {upstreams}"
                )
            unmet_ends = {end for it in conditions for end in self._ends(it, find) if not allows(it, end)}
            if record.is_skipped not in {end != "failure" for end in unmet_ends}:
                verdict = "skipped" if record.is_skipped else "cancelled by a failure"
                raise Violation("13", f"{host.name} records {short(row.id)} as {verdict} after {sorted(unmet_ends)}")

    def _check_delay(self, host: Host, row: TaskRow) -> None:
        """Check that no leader queues a task before its delay has passed since its last dependency finished."""
        if row.state in (TaskState.WAITING, TaskState.SCHEDULED) or is_final(row) or row.id in self._past_delay:
            return
        self._past_delay.add(row.id)
        spec = spec_of(row.spec)
        met_utc = max(self._finished_utc.get(it.id, 0.0) for it in spec.after)
        if spec.delay_s and host.utc() < met_utc + spec.delay_s - self._checker.sim.clock_error_s - 0.001:
            raise Violation("57", f"{host.name} queues {short(row.id)} before its delay has passed")

    def _ends(self, condition: Condition, find: Find) -> set[End]:
        """Return how the upstream task has finished, and how its sweep had finished before any retry."""
        ends: tuple[End, ...] = ("success", "failure", "skipped")
        current = end_of(condition.id, find)
        return {end for end in ends if end == current or (condition.id, end) in self._earlier_results}

    def _verdicts(self, condition: Condition, find: Find) -> set[bool]:
        return {allows(condition, end) for end in self._ends(condition, find)}

    def _is_satisfied(self, condition: Condition, find: Find, is_gone: bool) -> bool:
        if True in self._verdicts(condition, find) or (
            condition.allows_failure and condition.allows_success and is_gone
        ):
            return True
        announced = self._checker.announced.get(condition.id)  # It may have been purged by another leader since.
        if find(condition.id) is not None or announced is None:
            return False
        return condition.allows_success if announced[0] == TaskState.SUCCEEDED else condition.allows_failure

    def _is_gone(self, host: Host, condition: Condition, find: Find) -> bool:
        """Whether the upstream task was purged or will never exist."""
        upstream = condition.id
        if find(upstream) is not None:
            return is_array(upstream) and is_sweep_incomplete(upstream, find)
        if is_array_task(upstream):
            array = find_array(host.database.rows.values(), upstream)
            if array is not None:
                return is_final(find(array.id) or array) or array_task_index(upstream) not in indexes_from(
                    array_of(array), 0
                )
        return not self._checker.is_known_elsewhere(host, upstream)

    # -- Array tasks ---------------------------------------------------------------------------------------------------

    def _check_new_array_tasks(self, host: Host, inserted: Iterable[TaskRow], find: Find, commit_id: CommitId) -> None:
        """Check the array tasks that this leader materializes on its own initiative.

        This excludes those that a worker or another leader already has, and those that a client is cancelling.
        """
        array_tasks = [row for row in inserted if is_array_task(row.id)]
        if not array_tasks:
            return
        dispatched = {key.task_id for key in self._checker.minted}
        cancel_requested = self._checker.sim.clients.cancel_requested
        rows_by_prefix: dict[bytes, list[TaskRow]] = {}
        for row in array_tasks:
            if row.id in host.database.rows:
                raise Violation("14", f"{host.name} writes {short(row.id)} again")
            is_self_initiated = (
                record_of(row.record).accepted == commit_id
                and row.id not in dispatched
                and row.id not in cancel_requested
            )
            if is_self_initiated and not is_final(row):
                rows_by_prefix.setdefault(array_task_id_prefix(row.id), []).append(row)
        for prefix, new in rows_by_prefix.items():
            self._check_window(host, prefix, new, find)

    def _check_window(self, host: Host, prefix: bytes, new: list[TaskRow], find: Find) -> None:
        array_id = spec_of(new[0].spec).array_task.array
        array = find(array_id)
        if array is None:
            raise Violation("14", f"{host.name} writes {short(new[0].id)} without its array")
        before = host.database.rows.get(array_id, array)
        if is_final(before) or record_of(before.record).cancel_requested:
            raise Violation("16", f"{host.name} writes {short(new[0].id)}, but its array is cancelled or finished")
        if array.state != TaskState.OPEN:
            raise Violation("13", f"{host.name} writes {short(new[0].id)}, but its array is {array.state}")
        spec = array_of(array)
        for row in new:
            if not any(first <= array_task_index(row.id) <= last for first, last in spec.index_ranges):
                raise Violation("14", f"{host.name} writes {short(row.id)}, which its array does not have")
        limit = spec.max_concurrent or arrays_module.WINDOW
        count = len(new)
        sharing = [
            row for row in arrays_of_sweep(array_id, find) if spec.max_concurrent and row.state == TaskState.OPEN
        ]
        prefixes = {prefix, *(array_task_id_prefix(row.id) for row in sharing)}
        for task_id in host.database.rows:
            if is_array_task(task_id) and array_task_id_prefix(task_id) in prefixes:
                array_task = find(task_id)
                count += array_task is not None and not is_final(array_task) and array_task.state != TaskState.DEFERRED
        if count > limit:
            raise Violation(
                "16", f"{host.name} has {count} unfinished tasks of {short(array_id)}; the limit is {limit}"
            )

    def _check_array_finished(self, host: Host, row: TaskRow, find: Find) -> None:
        """Check that an array finishes only after all its tasks, unless it was cancelled."""
        if was_cancelled(row):
            return
        states = set()
        for index in indexes_from(array_of(row), 0):
            array_task = find(array_task_id(row.id, index))
            if array_task is None or not is_final(array_task):
                state = "has no row" if array_task is None else f"is {TaskState(array_task.state).name}"
                raise Violation("14", f"{host.name} finishes {short(row.id)}, but task {index} {state}")
            states.add(array_task.state)
        if (row.state == TaskState.SUCCEEDED) != (states == {TaskState.SUCCEEDED}):
            raise Violation("15", f"{host.name} finishes {short(row.id)} as {row.state}, but its tasks are {states}")

    def is_in_open_array(self, host: Host, task_id: bytes) -> bool:
        """Whether the task belongs to an array that is open on this host."""
        array = find_array(host.database.rows.values(), task_id) if is_array_task(task_id) else None
        return array is not None and array.state == TaskState.OPEN

    # -- Purges ------------------------------------------------------------------------------------------------------

    def _check_purged(self, host: Host, rows: Mapping[bytes, TaskRow], purged: Iterable[bytes]) -> None:
        """Check that a purge spares dependencies of unfinished tasks, and all rows of unfinished or needed sweeps."""
        needed = {it.id for row in rows.values() if not is_final(row) for it in conditions_of(row)}

        def sweep_prefixes(arrays: Iterable[bytes]) -> set[bytes]:
            return {array_task_id_prefix(row.id) for array in arrays for row in arrays_of_sweep(array, rows.get)}

        def is_linked(row: TaskRow) -> bool:
            """Return False for a retry that lost to another leader's retry, and so retains no older array."""
            return row in arrays_of_sweep(arrays_of_sweep(row.id, rows.get)[-1].id, rows.get)

        kept = [row for row in rows.values() if is_array(row.id) and (row.id in needed or not is_final(row))]
        kept_prefixes = sweep_prefixes(row.id for row in kept if is_linked(row)) | {
            array_task_id_prefix(row.id) for row in kept
        }
        for task_id in purged:
            if task_id in self._checker.purged:
                continue  # It repeats another leader's purge.
            if (is_array_task(task_id) or is_array(task_id)) and array_task_id_prefix(task_id) in kept_prefixes:
                raise Violation("8", f"{host.name} purges {short(task_id)}, but its sweep is unfinished or needed")
            if task_id in needed:
                raise Violation("8", f"{host.name} purges {short(task_id)}, but an unfinished task depends on it")


def find_array(rows: Iterable[TaskRow], array_task: bytes) -> TaskRow | None:
    """Return the array that contains the array task."""
    prefix = array_task_id_prefix(array_task)
    return next((row for row in rows if is_array(row.id) and array_task_id_prefix(row.id) == prefix), None)
