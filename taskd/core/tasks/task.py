"""A task in the leader's memory. Only `Task.move` and `Task.update_from` change its state."""

from msgspec.structs import replace

from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.size_limits import encode_record
from taskd.core.tasks.spec import (
    SUCCEEDED,
    TRANSITIONS,
    WHOLE_MACHINE,
    Attempt,
    Record,
    TaskSpec,
    TaskState,
    decode_record,
    decode_spec,
)
from taskd.protocol.messages import AttemptKey, AttemptProgress, CommitId, TaskRow


class IllegalTransition(AssertionError):
    """A bug in taskd: a state change that TRANSITIONS does not allow."""


class Task:
    """A task that the leader holds in memory: its spec, record and state."""

    __slots__ = (
        "changed_s",
        "finished_s",
        "id",
        "is_cancelled_by_user",
        "is_recalled",
        "key",
        "measured_bytes",
        "notability",
        "progress",
        "record",
        "retried_as",
        "run_number",
        "scheduling_class",
        "spec",
        "spec_bytes",
        "state",
        "unreachable_since_utc",
    )

    def __init__(self, id: bytes, spec: TaskSpec, spec_bytes: bytes, state: TaskState, record: Record) -> None:
        self.id = id
        self.spec = replace(spec, runs_alone=True) if record.runs_alone else spec
        self.spec_bytes = spec_bytes
        self.state = state
        self.record = record
        self.changed_s = spec.submitted_s
        self.finished_s = 0.0
        self.key: AttemptKey | None = None  # the key of the active attempt
        self.scheduling_class: SchedulingClass | None = None  # set by the ready queue
        self.run_number = 0  # which Run message carried the active attempt
        self.is_recalled = False  # whether the active attempt was recalled
        # Unlike `record.cancel_requested`, set only if a client sent the request to this leader. Never stored.
        self.is_cancelled_by_user = False
        self.progress: AttemptProgress | None = None  # the progress that the active attempt has reported; never stored
        self.retried_as = b""  # the ID of the latest manual retry of this task
        self.notability = 0  # the retention mark: see history.py
        # The active attempt's recent memory peak, if significant and not reserved; never stored.
        self.measured_bytes = 0
        self.unreachable_since_utc = 0.0  # when the leader lost contact with the active attempt, or 0; never stored

    @property
    def needs_whole_machine(self) -> bool:
        """Whether the task must run alone on the largest machine, because it was OOM-killed twice."""
        return self.record.memory_bytes == WHOLE_MACHINE

    @property
    def preemption_reason(self) -> str:
        """Why the leader is preempting the active attempt; empty if it is not."""
        return self.record.attempts[-1].preemption_reason if self.key is not None else ""

    def move(self, state: TaskState, now_utc: float) -> None:
        """Change the state. Raises IllegalTransition if TRANSITIONS does not allow the change."""
        if state not in TRANSITIONS[self.state]:
            # Include only the attempt numbers, because logs must not contain output or secrets.
            numbers = [attempt.number for attempt in self.record.attempts]
            raise IllegalTransition(f"task {self.id.hex()}: {self.state.name} -> {state.name}, attempts {numbers}")
        self.state = state
        self.changed_s = now_utc
        if state >= SUCCEEDED:
            self.finished_s = now_utc

    def update_from(self, merged: Task) -> None:
        """Overwrite the stored fields with those of `merged`, the result of merging two schedulers' versions of this
        task.

        TRANSITIONS does not apply to this state change.
        """
        if merged.spec.runs_alone != self.spec.runs_alone:
            self.scheduling_class = None
        self.spec = merged.spec
        self.spec_bytes = merged.spec_bytes
        self.state = merged.state
        self.record = merged.record
        if merged.key != self.key:
            self.unreachable_since_utc = 0.0
        self.key = merged.key
        self.changed_s = merged.changed_s
        self.finished_s = merged.finished_s
        self.retried_as = merged.retried_as
        self.notability = merged.notability

    def isolate(self) -> None:
        """Run all further attempts in a dedicated process.

        That changes the scheduling class, so the cached one is reset.
        """
        self.record.runs_alone = True
        self.spec = replace(self.spec, runs_alone=True)
        self.scheduling_class = None

    def attempt(self, key: AttemptKey) -> Attempt | None:
        """Return the attempt with this key, whether active or finished."""
        for attempt in self.record.attempts:
            if (attempt.number, attempt.term, attempt.lsn) == (key.number, key.term, key.lsn):
                return attempt
        return None

    def row(self, commit_id: CommitId) -> TaskRow:
        """Build the task's database row for the commit `commit_id`.

        As a side effect, if this commit accepts or finishes the task, its ID is saved in the task's record.
        """
        spec = self.spec
        record = self.record
        term = commit_id.term
        if record.accepted is None:
            record.accepted = commit_id
        if self.finished_s and record.decided is None:
            record.decided = commit_id
        return TaskRow(  # Positional arguments, because this is a hot path.
            self.id,
            int(self.state),
            spec.priority,
            spec.queue,
            spec.type,
            spec.name,
            spec.owner,
            spec.submitted_s,
            self.changed_s,
            self.finished_s,
            term.epoch,
            term.node_id,
            term.boot,
            commit_id.lsn,
            self.spec_bytes,
            encode_record(record),
            self.retried_as,
            spec.job_number,
            self.notability,
        )

    @classmethod
    def from_row(cls, row: TaskRow) -> Task:
        """Decode a task. Raises msgspec.DecodeError if the row is corrupt."""
        task = cls(row.id, decode_spec(row.spec), row.spec, TaskState(row.state), decode_record(row.record))
        task.changed_s = row.changed_s
        task.finished_s = row.finished_s
        task.retried_as = row.retried_as
        task.notability = row.notability
        attempt = task.record.active_attempt
        if attempt is not None:
            task.key = attempt.key(row.id)
        return task
