"""Snapshots that attempts with `resume` take continuously, and the checks on how rows record them.

37. A task never resumes from an older snapshot than the newest in the commits that its leader has.
38. An attempt's snapshot never replaces its successor's. An adopted attempt is the successor of all others.
49. Until a retry takes a snapshot, its row retains the original task's newest snapshot, unless that task succeeded.
53. A manual retry starts from the newest state.
54. A task does not start elsewhere while the worker with its only state may be rebooting.
"""

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from taskd.core.tasks import checkpoints
from taskd.core.tasks.archives import referenced_archives
from taskd.core.tasks.spec import SUCCEEDED, Record, TaskSpec
from taskd.protocol.messages import AttemptKey, AttemptOrigin, CommitId, DirectorySnapshot, SnapshotStatus, TaskRow
from tests.sim.disk import covers
from tests.sim.rows import is_final, key_of, record_of, spec_of
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.processes import Process
    from tests.sim.simulation import Simulation

ORIGIN = AttemptOrigin("directory", "", "")
REBOOT_S = 300.0


class TakenSnapshot(NamedTuple):
    attempt: AttemptKey
    number: int


class SimulatedSnapshots:
    """Generates snapshots and checks which one a task would resume from."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._taken: dict[str, TakenSnapshot] = {}  # By archive digest.
        self._work_s: dict[str, float] = {}  # The true work in each snapshot, by archive digest.
        self.initial_work_s: dict[AttemptKey, float] = {}  # The work in the snapshot that each attempt starts from.
        self._confirmed: defaultdict[bytes, dict[TakenSnapshot, CommitId]] = defaultdict(dict)  # By task ID.
        # Each attempt is paired with its generation.
        self._predecessors: dict[tuple[AttemptKey, int], set[tuple[AttemptKey, int]]] = {}
        self._inherited: dict[bytes, str | None] = {}  # The snapshot index that each retry must start from, by task ID.

    def take(self, process: Process, now_utc: float, *, is_final: bool) -> SnapshotStatus:
        """Take the next snapshot of an attempt."""
        name = f"{len(self._taken) + 1:064x}"
        key = process.launch.key
        number = 1 if process.snapshot is None else process.snapshot.number + 1
        self._work_s[name] = self.initial_work_s.get(key, 0.0) + process.ran_s
        self._taken[name] = TakenSnapshot(key, number)
        snapshot = DirectorySnapshot(
            number, name, (), "0" * 64, 1, max(1.0, now_utc), max(0.0, process.ran_s), is_final
        )
        return SnapshotStatus(ORIGIN, snapshot)

    def work_s(self, snapshot: DirectorySnapshot) -> float:
        """The true work in a snapshot, in seconds."""
        return self._work_s[snapshot.index]

    def snapshots_of_rivals_s(self, key: AttemptKey) -> list[float]:
        """The true work in each snapshot that another attempt of the same task has taken."""
        return [
            self._work_s[name]
            for name, taken in self._taken.items()
            if taken.attempt.task_id == key.task_id and taken.attempt != key
        ]

    def as_retry(self, spec: TaskSpec, old: TaskRow, ids: list[bytes]) -> TaskSpec:
        """Return the spec for retries of a finished task, with the state that the API lets them inherit."""
        if spec.files is None or not spec.resumes:
            return spec
        self._inherited |= dict.fromkeys(ids, None if old.state == SUCCEEDED else self._newest_index(old))
        state = checkpoints.state_for_retry(old)
        inherited = state and checkpoints.with_chosen_fallback(state, use_previous=False)
        return replace(spec, files=replace(spec.files, inherited=inherited))

    def _newest_index(self, row: TaskRow) -> str | None:
        own_indexes = [snapshot.index for attempt in record_of(row.record).attempts for snapshot in attempt.snapshots]
        return own_indexes[-1] if own_indexes else self._inherited.get(row.id)

    def check_row(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """Check the snapshot that a new attempt would resume from, given this row written by a leader."""
        if not spec_of(row.spec).resumes or is_final(row) or row.id in self._sim.checker.purged:
            return
        attempts = record_of(row.record).attempts
        keys = [key_of(row, attempt) for attempt in attempts]
        generations = {key: (key, attempt.generation) for key, attempt in zip(keys, attempts, strict=True)}
        for position, key in enumerate(keys):
            self._predecessors.setdefault(generations[key], {generations[earlier] for earlier in keys[:position]})
        state = checkpoints.resume_state(row.id, spec_of(row.spec), record_of(row.record))
        newest = state.newest
        if keys and keys[-1].commit_id == commit_id and (start := state.fallback or newest) is not None:
            self.initial_work_s[keys[-1]] = self._work_s[start.snapshot.index]
        if state.fallback is not None and all(attempt.outcome is None for attempt in attempts):
            raise Violation("53", f"{host.name} would start the retry {short(row.id)} from an older snapshot")
        if keys and keys[-1].commit_id == commit_id:
            _check_placement(host, row)
        index = newest.snapshot.index if newest is not None else None
        is_retained = index is None or index in referenced_archives(row).latest_snapshot_archives
        if index != self._newest_index(row) or not is_retained:
            raise Violation("49", f"{host.name} would resume {short(row.id)} from {index}")
        chosen = self._taken[index] if index is not None and any(attempt.snapshots for attempt in attempts) else None
        confirmed = self._confirmed[row.id]
        for snapshot, commit in confirmed.items():
            if not covers(host.database.version_vector, commit):
                continue  # This loss is allowed: the commit exists only on another disk.
            if chosen is None or (chosen.attempt == snapshot.attempt and chosen.number < snapshot.number):
                raise Violation(
                    "37", f"{host.name} would resume {short(row.id)} from {chosen}, but has seen {snapshot}"
                )
            if generations[chosen.attempt] in self._predecessors[generations[snapshot.attempt]]:
                raise Violation("38", f"{host.name} prefers {chosen} to {snapshot} of its successor")
        for attempt in attempts:
            for stored in attempt.snapshots:
                confirmed.setdefault(self._taken[stored.index], commit_id)


def _check_placement(host: Host, row: TaskRow) -> None:
    """Check that the newly dispatched attempt does not bypass a worker that has the only state and may be rebooting."""
    assert host.node.scheduler is not None
    *earlier, new = record_of(row.record).attempts
    state = checkpoints.resume_state(row.id, spec_of(row.spec), Record(earlier))
    holder = host.node.scheduler.registry.get(state.required_worker)
    if holder is None or holder.node_id == new.worker or state.fallback is not None:
        return
    if not holder.is_connected and host.monotonic() < holder.lost_at + REBOOT_S:
        raise Violation("54", f"{host.name} starts {short(row.id)} without its state on {holder.name}")
