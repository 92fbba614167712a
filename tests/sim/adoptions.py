"""Checks for workers that reconnect with abandoned commands.

48. Such a command is not cancelled while its task is merely waiting to restart. If it is stopped, the next leader does
not
    treat that as a failure (a scripted case).
"""

from typing import TYPE_CHECKING

from taskd.core.tasks.spec import Attempt, Outcome
from taskd.protocol.messages import AttemptKey, TaskRow
from tests.sim.rows import is_final, key_of, record_of, spec_of
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation


class SimulatedAdoptions:
    """Tracks adoptions and checks invariant 48."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._generations: dict[AttemptKey, int] = {}
        self.terminated: set[AttemptKey] = set()
        self.given_up: set[AttemptKey] = set()  # Attempts whose workers a leader has told to abandon them.

    def on_row(self, host: Host, row: TaskRow) -> None:
        """Record the adoptions in a row that a leader writes."""
        for attempt in record_of(row.record).attempts:
            key = key_of(row, attempt)
            if attempt.generation > self._generations.setdefault(key, attempt.generation):
                self._generations[key] = attempt.generation
                self._sim.checker.closed.pop(key, None)
                self._sim.count_fault("adopted")
                self._sim.partitions.on_adopted(host, row, key)

    def is_stale_loss(self, key: AttemptKey, attempt: Attempt) -> bool:
        """Whether some leader has adopted this attempt in a later generation than that of its loss."""
        return attempt.outcome is Outcome.LOST and attempt.generation < self._generations[key]

    def on_cancel(self, host: Host, key: AttemptKey) -> None:
        """Check that a leader does not cancel a running command whose task is merely waiting to restart."""
        row = host.database.rows.get(key.task_id)
        is_running = any(key in other.processes.running for other in self._sim.hosts)
        if row is None or is_final(row) or row.type != "command" or not is_running or key in self.terminated:
            return
        spec = spec_of(row.spec)
        record = record_of(row.record)
        may_be_capped = bool(spec.limits) or ("queue", "", spec.queue) in host.database.metadata
        if record.cancel_requested or may_be_capped or not record.attempts:
            return
        # The task may have been reassigned to the same worker in the same tick.
        attempts = list(record.attempts)
        newest = attempts[-1]
        if newest.outcome is None and newest.worker == self._sim.checker.minted.get(key):
            is_new = key_of(row, newest).commit_id == row.commit_id
            attempts = attempts[:-1] if is_new else attempts
        if attempts and key_of(row, attempts[-1]) == key and attempts[-1].started_utc:
            raise Violation("48", f"{host.name} cancels {key}, although its task is merely waiting to restart")
