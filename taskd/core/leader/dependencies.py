"""Tasks that wait for others (`--after`): when they may go on, and when they never can.

Two sorted sets hold the conditions, at 65 bytes each, whether or not their tasks are in memory. A new leader builds the
sets from the rows of unfinished tasks, and reads which upstream tasks have ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import partial

from taskd.core.context import EnsureLoaded, LeaderContext
from taskd.core.effects import ReadStates
from taskd.core.events import StatesRead
from taskd.core.leader.lifecycle import TaskLifecycle
from taskd.core.replication.standby_tracker import StandbyTracker
from taskd.core.tasks.arrays import ENTRIES_MAX, array_prefix, array_prefix_of, is_array, is_entry, number_of
from taskd.core.tasks.backlog import ID_BYTES
from taskd.core.tasks.packed_set import PackedSet
from taskd.core.tasks.spec import CANCELLED, EXPIRED, FAILED, SUCCEEDED, TIMED_OUT, WAITING, Condition, TaskSpec
from taskd.core.tasks.task import Task
from taskd.protocol.messages import TaskRow

NAMED_MAX = 3  # The most tasks that one message lists by name.
AT_ONCE = 1000  # Dependent tasks that are released or cancelled in one turn.
_ENDINGS: dict[int, str] = {
    FAILED: "failed",
    TIMED_OUT: "timed out",
    CANCELLED: "was cancelled",
    EXPIRED: "did not start before its deadline",
}


class Dependencies:
    """The dependencies of one term. For `ensure_loaded`, see Leader."""

    def __init__(
        self, context: LeaderContext, lifecycle: TaskLifecycle, standbys: StandbyTracker, ensure_loaded: EnsureLoaded
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._ensure_loaded = ensure_loaded
        self._standbys = standbys
        # Each entry is (upstream id, is_any, dependent id), and stays until the dependent task has ended.
        self._conditions = PackedSet(2 * ID_BYTES + 1)
        # Each entry is (dependent id, upstream id), and stays until the upstream task has ended.
        self._open = PackedSet(2 * ID_BYTES)
        # Ended upstream tasks: the id, the last condition that was processed, how the task ended (empty for a success),
        # and its spec if that is known.
        self._ended: deque[tuple[bytes, bytes, str, TaskSpec | None]] = deque()
        # Upstream tasks whose state must be read, because they may have ended already.
        self._unread: dict[bytes, None] = {}
        # Upstream tasks without a row here; another scheduler may still have the row.
        self._unknown: dict[bytes, None] = {}

    @property
    def is_behind(self) -> bool:
        """Whether there is more to do in the next turn."""
        return bool(self._ended)

    def text(self, task_id: bytes) -> str:
        """What a task still waits for, in words."""
        upstreams = [pair[ID_BYTES:] for pair in self._open.starting_with(task_id, NAMED_MAX + 1)]
        more = " and others" if len(upstreams) > NAMED_MAX else ""
        unknown = [upstream for upstream in upstreams if upstream in self._unknown]
        if unknown:
            return f"another scheduler, which is away, may know how {short(unknown[0])} has ended"
        return f"it waits for the end of {', '.join(map(short, upstreams[:NAMED_MAX]))}{more}"

    def is_needed(self, task_id: bytes) -> bool:
        """Whether an unfinished task depends on the task `task_id`. An array and its entries are needed together."""
        if not (is_array(task_id) or is_entry(task_id)):
            return bool(self._conditions.starting_with(task_id, 1))
        return any(
            self._conditions.starting_with(prefix, 1) for prefix in (array_prefix_of(task_id), array_prefix(task_id))
        )

    def enter(self, task_id: bytes, state: int, after: Iterable[Condition]) -> None:
        """Register the conditions of an unfinished task."""
        for condition in after:
            self._conditions.add(condition.id + bytes((condition.is_any,)) + task_id)
            if state == WAITING:
                self._open.add(task_id + condition.id)
                self._unread[condition.id] = None
            else:
                self._open.discard(task_id + condition.id)
        self._lifecycle.has_dependents = True

    def end_turn(self, now: float) -> None:
        """At the end of a turn: process new and ended tasks, and release or cancel their dependents."""
        if self._unknown and self._standbys.is_all_here(now):
            self._unread |= self._unknown
            self._unknown.clear()
        left = AT_ONCE
        while self._lifecycle.news or (self._ended and left > 0):
            news = self._lifecycle.news
            self._lifecycle.news = []
            for task in news:
                self._on_task_changed(task)
            if self._ended and left > 0:
                left -= self._notify_dependents(*self._ended.popleft(), left, now)
        unread = [task_id for task_id in self._unread if task_id not in self._lifecycle.tasks]
        self._unread.clear()
        if unread:
            self._context.after_commit(
                lambda now: self._context.read(lambda call: ReadStates(call, unread), partial(self._found, unread))
            )
        self._lifecycle.has_dependents = bool(self._conditions) or self.is_behind

    def _on_task_changed(self, task: Task) -> None:
        after = () if is_entry(task.id) else task.spec.after
        if task.id in self._lifecycle.tasks:
            self.enter(task.id, task.state, after)
            return
        for condition in after:
            self._conditions.discard(condition.id + bytes((condition.is_any,)) + task.id)
            self._open.discard(task.id + condition.id)
        if task.state < SUCCEEDED:
            self._unread[task.id] = None  # Another scheduler has purged the task.
        elif self._conditions.starting_with(task.id, 1):
            self._ended.append((task.id, b"", _ENDINGS.get(task.state, ""), task.spec))
        if task.spec.array is not None:  # Some entries of the array may never have been written.
            conditions = self._conditions.starting_with(array_prefix_of(task.id), ENTRIES_MAX)
            self._unread.update((key[:ID_BYTES], None) for key in conditions)

    def _found(self, ids: list[bytes], event: StatesRead, now: float) -> None:
        """Process the states that were read for upstream tasks. The lifecycle reports later when the unfinished tasks
        end."""
        for task_id in ids:
            state = event.states.get(task_id)
            if state is not None:
                if state >= SUCCEEDED:
                    self._ended.append((task_id, b"", _ENDINGS.get(state, ""), None))
            elif self._context.outbox.is_outdated(task_id, None):
                self._unread[task_id] = None
            elif is_entry(task_id) and array_prefix_of(task_id) in self._lifecycle.task_cache.array_counts.expected:
                pass  # The entry is not written yet.
            elif self._standbys.is_all_here(now):
                self._ended.append((task_id, b"", "does not exist any more", None))
            else:
                self._unknown[task_id] = None

    def _notify_dependents(
        self, upstream: bytes, after: bytes, how: str, spec: TaskSpec | None, count: int, now: float
    ) -> int:
        """Notify the next `count` dependents of an upstream task that has ended. Returns how many were found."""
        keys = self._conditions.starting_with(upstream, count, after)
        if len(keys) == count:
            self._ended.appendleft((upstream, keys[-1], how, spec))
        dependents = [(key[ID_BYTES + 1 :], bool(key[ID_BYTES])) for key in keys]
        dependents = [(dependent, is_any) for dependent, is_any in dependents if dependent + upstream in self._open]

        def notify(rows: dict[bytes, TaskRow], now: float) -> None:
            now_s = self._context.utc(now)
            for dependent, is_any in dependents:
                task = self._lifecycle.tasks.get(dependent)
                if task is None or task.state is not WAITING or not self._open.discard(dependent + upstream):
                    continue  # The dependent task has ended meanwhile, or another leader has released it.
                if how and not is_any:
                    # The names of other users' tasks may be hidden.
                    is_own = spec is not None and spec.owner == task.spec.owner
                    name = f" ({spec.name})" if spec is not None and is_own and spec.name else ""
                    self._lifecycle.finish(task, CANCELLED, now_s, f"{short(upstream)}{name} {how}")
                elif not self._open.starting_with(dependent, 1):
                    self._lifecycle.release(task, now_s)

        self._ensure_loaded([dependent for dependent, _ in dependents], notify, now)
        return len(keys)


def short(task_id: bytes) -> str:
    """The short name of a task for users; see `short` in cli/output.py."""
    return f"entry {number_of(task_id)}" if is_entry(task_id) else task_id.hex()[-8:]
