"""Task dependencies (`--after`): releases dependents whose conditions are met, and cancels those whose never can be.

Two sorted sets hold the conditions, at 65 bytes each, whether or not their tasks are in memory. A new leader builds the
sets from the rows of unfinished tasks, and reads which upstream tasks have finished.

A task that is cancelled because nothing failed is *skipped*, and so are the tasks cancelled behind it. Being skipped is
neither a success nor a failure.

An array's ID stands for its whole sweep, including retries created while a dependent is waiting.
"""

from collections import deque
from collections.abc import Iterable
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.effects import ReadStates
from taskd.core.events import StatesRead
from taskd.core.tasks.arrays import (
    array_id_prefix,
    array_task_id_prefix,
    array_task_index,
    is_array,
    is_array_task,
    short_id,
)
from taskd.core.tasks.backlog import ID_BYTES
from taskd.core.tasks.history import is_failed_call
from taskd.core.tasks.packed_set import PackedSet
from taskd.core.tasks.spec import CANCELLED, EXPIRED, FAILED, SUCCEEDED, TIMED_OUT, WAITING, Condition
from taskd.core.tasks.sweeps import Sweep
from taskd.core.tasks.task import Task
from taskd.protocol.messages import TaskRow
from taskd.scheduler.context import EnsureLoaded, LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.sweep_reads import read_arrays, read_final_state
from taskd.scheduler.replication.standby_tracker import StandbyTracker
from taskd.util.formats.limits import ARRAY_TASKS_MAX

LISTED_TASKS_MAX = 3  # Per message.
DEPENDENTS_PER_TICK = 1000  # Dependent tasks released or cancelled per tick.
ROWS_PER_READ = 200
PURGED = 0  # The pseudo-state of an upstream task that no longer has a row.
_OUTCOME_TEXTS: dict[int, str] = {
    PURGED: "does not exist any more",
    SUCCEEDED: "succeeded, and this task waited for a failure",
    FAILED: "failed",
    TIMED_OUT: "timed out",
    CANCELLED: "was cancelled",
    EXPIRED: "did not start before its deadline",
}


class _FinishedUpstream(Struct, frozen=True):
    """A finished upstream task whose dependents have yet to be notified."""

    id: bytes
    state: int  # a final state, or PURGED
    task: Task | None  # None only if it succeeded or was purged. For a sweep, one of its arrays.
    cursor: bytes = b""  # the last condition processed, if the dependents take several ticks

    @property
    def is_skipped(self) -> bool:
        return self.task is not None and self.task.record.is_skipped

    @property
    def has_succeeded(self) -> bool | None:
        """The argument of `Condition.is_satisfied`."""
        return None if self.state == PURGED or self.is_skipped else self.state == SUCCEEDED

    @property
    def stems_from_failed_call(self) -> bool:
        """Whether the task is a failed call, or is retained because one cancelled it."""
        task = self.task
        if task is None:
            return False
        is_retained_step = task.record.reason_code == "dependency" and task.notability > 0 and not self.is_skipped
        return is_retained_step or is_failed_call(task.spec, self.state)

    def describe(self, user: str) -> str:
        """Say how the task finished. Its name is included only if `user` owns it, because it may be hidden."""
        spec = self.task.spec if self.task is not None else None
        name = f" ({spec.name})" if spec is not None and spec.owner == user and spec.name else ""
        return f"{task_label(self.id)}{name} {'was skipped' if self.is_skipped else _OUTCOME_TEXTS[self.state]}"


class Dependencies:
    """The dependencies of one term. For `ensure_loaded`, see Leader."""

    def __init__(
        self, context: LeaderContext, lifecycle: TaskLifecycle, standbys: StandbyTracker, ensure_loaded: EnsureLoaded
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._ensure_loaded = ensure_loaded
        self._standbys = standbys
        # Each element is (upstream ID, allowed outcomes, dependent ID), and stays until the dependent finishes.
        self._conditions = PackedSet(2 * ID_BYTES + 1)
        # Each element is (dependent ID, upstream ID), and stays until the upstream task finishes.
        self._unmet = PackedSet(2 * ID_BYTES)
        self._finished_upstreams: deque[_FinishedUpstream] = deque()
        # Upstream tasks whose state must be read, because they may have finished already.
        self._upstreams_to_read: dict[bytes, None] = {}
        # Upstream tasks without a row here; another scheduler may still have the row.
        self._missing_upstreams: dict[bytes, None] = {}
        # Unfinished array ID -> the finished upstream arrays in its sweep.
        self._awaiting_retry: dict[bytes, dict[bytes, None]] = {}

    @property
    def has_pending_work(self) -> bool:
        return bool(self._finished_upstreams)

    def wait_text(self, task_id: bytes) -> str:
        """Describe what a task is still waiting for."""
        upstreams = [pair[ID_BYTES:] for pair in self._unmet.starting_with(task_id, LISTED_TASKS_MAX + 1)]
        more = " and others" if len(upstreams) > LISTED_TASKS_MAX else ""
        unknown = [upstream for upstream in upstreams if upstream in self._missing_upstreams]
        if unknown:
            return f"another scheduler, which is offline, may know the outcome of {task_label(unknown[0])}"
        return f"it waits for {', '.join(map(task_label, upstreams[:LISTED_TASKS_MAX]))}{more} to finish"

    def is_needed(self, task_id: bytes) -> bool:
        """Whether an unfinished task depends on `task_id`, which therefore must not be purged.

        A dependency on an array or on any of its tasks protects all of them.
        """
        if not (is_array(task_id) or is_array_task(task_id)):
            return bool(self._conditions.starting_with(task_id, 1))
        return any(
            self._conditions.starting_with(prefix, 1)
            for prefix in (array_task_id_prefix(task_id), array_id_prefix(task_id))
        )

    def register(self, task_id: bytes, state: int, after: Iterable[Condition]) -> None:
        """Track an unfinished task's `--after` conditions.

        They are unmet only if the task is WAITING. Its upstream tasks are then checked, in case they already finished.
        """
        for condition in after:
            self._conditions.add(_pack(condition, task_id))
            if state == WAITING:
                self._unmet.add(task_id + condition.id)
                self._upstreams_to_read[condition.id] = None
            else:
                self._unmet.discard(task_id + condition.id)
        self._lifecycle.has_dependents = True

    def on_retried(self, array: bytes, now: float) -> None:
        """Make the dependents of a retried sweep wait for it again, if they still have another unmet condition."""

        def reopen(arrays: dict[bytes, TaskRow], now: float) -> None:
            for upstream in arrays:
                for _, dependent in map(_unpack, self._conditions.starting_with(upstream, ARRAY_TASKS_MAX)):
                    if self._unmet.starting_with(dependent, 1):
                        self._unmet.add(dependent + upstream)
                        self._upstreams_to_read[upstream] = None

        if self._unmet:
            read_arrays(self._context, [array], reopen, now)

    def end_tick(self, now: float) -> None:
        """Process new and finished tasks, and release or cancel their dependents.

        At most DEPENDENTS_PER_TICK dependents are notified, so that a large fan-out does not block the event loop.
        """
        if self._missing_upstreams and self._standbys.has_all_commits(now):
            self._upstreams_to_read |= self._missing_upstreams
            self._missing_upstreams.clear()
        notifications_left = DEPENDENTS_PER_TICK
        while self._lifecycle.dependency_changes or (self._finished_upstreams and notifications_left > 0):
            changed = self._lifecycle.dependency_changes
            self._lifecycle.dependency_changes = []
            for task in changed:
                self._on_task_changed(task, now)
            if self._finished_upstreams and notifications_left > 0:
                notifications_left -= self._notify_dependents(
                    self._finished_upstreams.popleft(), notifications_left, now
                )
        unread = [task_id for task_id in self._upstreams_to_read if task_id not in self._lifecycle.tasks]
        self._upstreams_to_read.clear()
        if unread:
            self._context.after_commit(partial(self._read_states, unread))
        self._lifecycle.has_dependents = bool(self._conditions or self._awaiting_retry) or self.has_pending_work

    def _read_states(self, ids: list[bytes], now: float) -> None:
        self._context.read(lambda call: ReadStates(call, ids), partial(self._on_states_read, ids))

    def _on_task_changed(self, task: Task, now: float) -> None:
        """Register an unfinished task's conditions. For a finished task, drop them and notify its dependents."""
        after = () if is_array_task(task.id) else task.spec.after
        if task.id in self._lifecycle.tasks:
            self.register(task.id, task.state, after)
            return
        for condition in after:
            self._conditions.discard(_pack(condition, task.id))
            self._unmet.discard(task.id + condition.id)
        if task.state < SUCCEEDED:
            self._upstreams_to_read[task.id] = None  # Another scheduler has purged the task.
        elif self._conditions.starting_with(task.id, 1):
            self._on_upstream_finished(task.id, task.state, task, now)
        self._upstreams_to_read |= self._awaiting_retry.pop(task.id, {})
        if task.spec.array is not None:  # Some of the array's tasks may never have been materialized.
            conditions = self._conditions.starting_with(array_task_id_prefix(task.id), ARRAY_TASKS_MAX)
            array_tasks = dict.fromkeys(key[:ID_BYTES] for key in conditions)
            if task.record.is_skipped:
                self._finished_upstreams.extend(_FinishedUpstream(it, task.state, task) for it in array_tasks)
            else:
                self._upstreams_to_read |= array_tasks

    def _on_states_read(self, ids: list[bytes], event: StatesRead, now: float) -> None:
        """Process the states read for upstream tasks. The lifecycle reports unfinished ones when they finish."""
        unsuccessful = []
        for task_id in ids:
            state = event.states.get(task_id)
            if state is not None:
                if state > SUCCEEDED and not is_array(task_id):
                    unsuccessful.append(task_id)
                elif state >= SUCCEEDED:
                    self._on_upstream_finished(task_id, state, None, now)
            elif self._context.outbox.is_outdated(task_id, None):
                self._upstreams_to_read[task_id] = None
            elif (
                is_array_task(task_id)
                and array_task_id_prefix(task_id) in self._lifecycle.task_cache.array_counts.unfinished_prefixes
            ):
                pass  # The array task is not materialized yet.
            else:
                self._on_missing(task_id, now)
        for start in range(0, len(unsuccessful), ROWS_PER_READ):
            page = unsuccessful[start : start + ROWS_PER_READ]
            self._context.read_rows(page, partial(self._on_unsuccessful_read, page), now)

    def _on_unsuccessful_read(self, ids: list[bytes], rows: dict[bytes, TaskRow], now: float) -> None:
        """Process the rows of unsuccessful upstream tasks, which show why they finished."""
        for task_id in ids:
            if (row := rows.get(task_id)) is None:
                self._on_missing(task_id, now)
            else:
                self._on_upstream_finished(task_id, row.state, Task.from_row(row), now)

    def _on_upstream_finished(self, upstream: bytes, state: int, task: Task | None, now: float) -> None:
        """Queue a finished task so that its dependents are notified. For an array, first read its whole sweep."""
        if is_array(upstream):
            read_arrays(self._context, [upstream], partial(self._on_sweep_read, upstream), now)
        else:
            self._finished_upstreams.append(_FinishedUpstream(upstream, state, task))

    def _on_sweep_read(self, upstream: bytes, rows: dict[bytes, TaskRow], now: float) -> None:
        """Wait for any unfinished retry in a finished upstream array's sweep, or else read the sweep's outcome.

        `rows` are the sweep's arrays. If some no longer exist, the upstream counts as missing.
        """
        sweep = Sweep(upstream, rows) if upstream in rows else None
        if sweep is not None and sweep.unfinished:
            self._awaiting_retry.setdefault(sweep.unfinished[0].id, {})[upstream] = None
            self._lifecycle.has_dependents = True
        elif sweep is not None and sweep.has_all_arrays:
            array = Task.from_row(sweep.latest_unskipped.row)
            read_final_state(self._context, sweep, partial(self._on_sweep_finished, upstream, array))
        else:
            self._on_missing(upstream, now)

    def _on_sweep_finished(self, upstream: bytes, task: Task, state: int | None, now: float) -> None:
        """Queue a finished sweep so that its dependents are notified.

        `state` is None if some of its rows are missing.
        """
        if state is None:
            self._on_missing(upstream, now)
        else:
            self._finished_upstreams.append(_FinishedUpstream(upstream, state, task))

    def _on_missing(self, upstream: bytes, now: float) -> None:
        """Treat an upstream task without a row as purged, unless an unsynced scheduler may still have the row."""
        if self._standbys.has_all_commits(now):
            self._finished_upstreams.append(_FinishedUpstream(upstream, PURGED, None))
        else:
            self._missing_upstreams[upstream] = None

    def _notify_dependents(self, finished: _FinishedUpstream, count: int, now: float) -> int:
        """Notify the next `count` dependents of a finished upstream task. Returns how many were found."""
        upstream = finished.id
        keys = self._conditions.starting_with(upstream, count, finished.cursor)
        if len(keys) == count:
            self._finished_upstreams.appendleft(replace(finished, cursor=keys[-1]))
        dependents = [
            (condition, task_id) for condition, task_id in map(_unpack, keys) if task_id + upstream in self._unmet
        ]

        def notify(rows: dict[bytes, TaskRow], now: float) -> None:
            """Cancel each dependent whose condition has failed, and release each one that waits for nothing else."""
            now_utc = self._context.utc(now)
            for condition, dependent in dependents:
                task = self._lifecycle.tasks.get(dependent)
                if task is None or task.state is not WAITING or not self._unmet.discard(dependent + upstream):
                    continue  # The dependent finished in the meantime, or another leader released it.
                if not condition.is_satisfied(finished.has_succeeded):
                    self._lifecycle.on_dependency_unmet(
                        task,
                        finished.describe(task.spec.owner),
                        now_utc,
                        is_skipped=finished.is_skipped or finished.state == SUCCEEDED,
                        is_after_failed_call=finished.stems_from_failed_call,
                    )
                elif not self._unmet.starting_with(dependent, 1):
                    self._lifecycle.on_dependencies_met(task, now_utc)

        self._ensure_loaded([dependent for _, dependent in dependents], notify, now)
        return len(keys)


def _pack(condition: Condition, dependent: bytes) -> bytes:
    """Encode a condition as an element of `_conditions`: the upstream ID, a flags byte, and the dependent's ID."""
    flags = condition.allows_failure | condition.allows_success << 1
    return condition.id + bytes((flags,)) + dependent


def _unpack(key: bytes) -> tuple[Condition, bytes]:
    flags = key[ID_BYTES]
    condition = Condition(key[:ID_BYTES], allows_failure=bool(flags & 1), allows_success=bool(flags & 2))
    return condition, key[ID_BYTES + 1 :]


def task_label(task_id: bytes) -> str:
    """Return how messages refer to a task."""
    return f"task {array_task_index(task_id)} of a sweep" if is_array_task(task_id) else short_id(task_id)
