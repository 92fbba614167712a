"""Schedulers that are down for months while metadata changes, and the check that deleted rows are not resurrected.

Uses a separate random generator, so that other simulations are unaffected.
"""

from collections import defaultdict
from random import Random
from typing import TYPE_CHECKING

from taskd.core import effects as fx
from taskd.protocol.messages import CommitId, MetadataKey, Term
from tests.sim.disk import covers
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

ABSENCE = "long_absence"
MONTH_S = 30 * 86_400.0
NAMES = ("nightly", "weekly")  # Used for schedules, and for queues that no task uses.
TEMPORARY_WORKERS = (21, 22)  # Workers without slots.


class Absences:
    """Generates long scheduler absences and checks metadata removals."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = Random(sim.seed ^ 0xAB5E7)
        # By row: each commit that removed it, with the version vector of the committing leader.
        self._removals: defaultdict[MetadataKey, list[tuple[CommitId, dict[Term, int]]]] = defaultdict(list)

    # -- Generation ----------------------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Take a scheduler down for part of the run, during which all clocks advance by months."""
        random, at = self.random, self.sim.engine.at
        leaves_s = random.uniform(3.0, length_s / 2)
        returns_s = random.uniform(leaves_s + 4.0, length_s)
        leaps_s = random.uniform(leaves_s + 1.0, returns_s - 1.0)
        for name in NAMES:
            at(random.uniform(0.5, leaves_s), self._change, name, True)
            at(random.uniform(leaves_s, leaps_s), self._change, name, random.random() < 0.3)
            for _ in range(random.choice((0, 1, 2))):
                at(random.uniform(leaps_s, length_s), self._change, name, random.random() < 0.5)
        for node_id, forgotten_s in zip(TEMPORARY_WORKERS, (leaps_s - 1.0, leaps_s + 0.5), strict=True):
            worker = self.sim.add(node_id, "worker", slots=0)
            worker.is_retired = True
            at(0.0, worker.start)
            at(leaves_s - 0.5, worker.kill)
            at(forgotten_s, self.sim.clients.forget, node_id)
        at(leaves_s, self._leave, leaps_s, returns_s)

    def _change(self, name: str, should_exist: bool) -> None:
        clients, number = self.sim.clients, self.random.randint(1, 99)
        clients.set_schedule(name, {"every_s": number, "paused": True} if should_exist else None)
        clients.set_queue(name, b'{"at_once":%d}' % number if should_exist else b"")

    def _leave(self, leaps_s: float, returns_s: float) -> None:
        sim = self.sim
        host = self.random.choice(sim.schedulers)
        sim.count_fault(ABSENCE)
        host.kill()
        host.is_absent = True
        sim.engine.at(leaps_s, self.advance_months, self.random.randint(7, 11))
        sim.engine.at(returns_s, self._return, host)

    def advance_months(self, months: int) -> None:
        for host in self.sim.members:
            self.sim.clocks.leap(host, months * MONTH_S)

    def _return(self, host: Host) -> None:
        host.is_absent = False
        host.start()

    # -- Checks --------------------------------------------------------------------------------------------------------

    def before_write(self, host: Host, commit: fx.Commit, commit_id: CommitId | None) -> None:
        """Check a commit's metadata rows before they are written. `commit_id` is None on a standby."""
        database = host.database
        for row in commit.metadata:
            old = database.metadata.get(row.key)
            if old is None:
                continue
            if row.is_removal and commit_id is not None:
                self._check_removal_requested(host, row.key)
                self._removals[row.key].append((commit_id, dict(database.version_vector)))
            elif row.number < old.number:
                raise Violation("22", f"{host.name} lowers the watermark {row.name}")
            elif row.kind != "mark" and row.created == old.created and row.commit_id.rank() < old.commit_id.rank():
                invariant = "8" if row.kind == "node" else "22"
                raise Violation(invariant, f"{host.name} replaces the {row.kind} {row.name} with an older version")

    def _check_removal_requested(self, host: Host, key: MetadataKey) -> None:
        kind, _, name = key
        requests = self.sim.clients.requests
        is_requested = {
            "queue": any(request.queue == name and not request.settings for request in requests),
            "schedule": any(request.schedule == (name, None) for request in requests),
            "node": any(request.kind == "forget" and str(request.node_id) == name for request in requests),
            "mark": bool(key[1]),  # Only the watermarks of schedules are ever removed.
        }
        if not is_requested[kind]:
            raise Violation("22", f"{host.name} removes the {kind} {name} without a request")

    def after_write(self, host: Host) -> None:
        """Check that a scheduler with a removal's commit has no version of a row that the removing leader knew."""
        database = host.database
        for key, removals in self._removals.items():
            row = database.metadata.get(key)
            for commit_id, known in removals if row is not None else ():
                if row is not None and covers(known, row.created) and covers(database.version_vector, commit_id):
                    raise Violation("34", f"the {row.kind} {row.name} was removed, but {host.name} still has it")
