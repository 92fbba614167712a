"""The copies of checkpoints: attempts with `resume` take them all the time, and the judge follows them into rows.

37. A task never resumes from an older copy than the newest in the commits that its leader has.
38. A copy of an attempt never replaces one of its successor.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from taskd.core.tasks import checkpoints
from taskd.protocol.messages import AttemptKey, CheckpointCopy, CommitId, TaskRow
from tests.sim.disk import covers
from tests.sim.rows import is_final, key_of, record_of, spec_of
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.world import World


class TakenCopy(NamedTuple):
    attempt: AttemptKey
    number: int


class SimulatedCopies:
    """Those of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._taken: dict[str, TakenCopy] = {}  # by the name of the archive
        self._confirmed: defaultdict[bytes, dict[TakenCopy, CommitId]] = defaultdict(dict)  # by task id
        self._predecessors: dict[AttemptKey, set[AttemptKey]] = {}

    def take(self, key: AttemptKey, before: CheckpointCopy | None, now_s: float) -> CheckpointCopy:
        """The next copy of an attempt. In its first one, only logs have changed."""
        name = f"{len(self._taken) + 1:064x}"
        number = 1 if before is None else before.number + 1
        self._taken[name] = TakenCopy(key, number)
        now_s = max(1.0, now_s)
        return CheckpointCopy(number, name, 1, 1, None, now_s, 0.0 if before is None else now_s)

    def judge(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """A leader writes this row. An attempt that starts now would ask it for its checkpoint."""
        if not spec_of(row.spec).resumes or is_final(row) or row.id in self._world.checker.purged:
            return
        attempts = record_of(row.record).attempts
        keys = [key_of(row, attempt) for attempt in attempts]
        for place, key in enumerate(keys):
            self._predecessors.setdefault(key, set(keys[:place]))
        chosen = next((self._taken.get(files.name) for files in checkpoints.checkpoints(attempts)), None)
        confirmed = self._confirmed[row.id]
        for copy, commit in confirmed.items():
            if not covers(host.database.version_vector, commit):
                continue  # The promises allow this loss: the commit is on another disk alone.
            if chosen is None or (chosen.attempt == copy.attempt and chosen.number < copy.number):
                raise Violation("37", f"{host.name} would resume {short(row.id)} from {chosen}, and has seen {copy}")
            if chosen.attempt in self._predecessors[copy.attempt]:
                raise Violation("38", f"{host.name} prefers {chosen} to {copy} of its successor")
        for attempt in attempts:
            for stored in attempt.copies:
                confirmed.setdefault(self._taken[stored.name], commit_id)
