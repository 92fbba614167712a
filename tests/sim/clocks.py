"""Clocks that are off by years, and the check that no clock error causes an early purge.

Uses a separate random generator, so that other simulations are unaffected.
"""

from collections import defaultdict
from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core.tasks.arrays import array_task_id_prefix, is_array
from taskd.protocol.messages import CommitId, TaskRow
from tests.sim.disk import old_ids
from tests.sim.host import UTC_S
from tests.sim.rows import is_final, record_of
from tests.sim.sweep_rules import arrays_of_sweep
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

YEAR_S = 365 * 86_400.0
LEAP = "clock_leap"
DECIDED_S_MAX = 60.0  # The longest delay between a task finishing and the request for the commit that records it.
SHORT_AGE_S = 60.0  # Simulations with a longer retention do not wait for purges.


class Clocks:
    """Injects clock leaps and checks the age of purged tasks."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = Random(sim.seed ^ 0xC10C5)
        self._leaps: dict[Host, float] = {}
        self._skews: defaultdict[Host, set[float]] = defaultdict(set)  # Every skew that each clock has had.

    # -- Faults --------------------------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Schedule clock leaps of years in either direction, and their correction."""
        random, at = self.random, self.sim.engine.at
        for _ in range(random.choice((1, 2, 4))):
            leap_s = random.choice((-1, 1)) * random.randint(1, 10) * YEAR_S
            at(random.uniform(0.0, length_s), self._inject_leap, leap_s, random.uniform(1.0, 20.0))

    def _inject_leap(self, leap_s: float, duration_s: float) -> None:
        sim = self.sim
        host = self.random.choice(sim.leaders() * 8 + sim.members)
        if host not in self._leaps and not sim.is_healed:
            self.leap(host, leap_s)
            sim.engine.after(duration_s, self.correct, host)

    def leap(self, host: Host, leap_s: float) -> None:
        """Offset a clock until it is corrected or the simulation heals."""
        self.sim.count_fault(LEAP)
        self.sim.clock_error_s = max(self.sim.clock_error_s, 25 * YEAR_S)
        self._leaps[host] = leap_s
        host.set_clock(host.skew_s + leap_s)

    def correct(self, host: Host) -> None:
        if host in self._leaps:
            host.set_clock(host.skew_s - self._leaps.pop(host))

    def correct_all(self) -> None:
        for host in list(self._leaps):
            self.correct(host)

    def cancel_postponed(self) -> None:
        """Cancel the retries that a leap of the leader's clock postponed by years, as a user would."""
        sim = self.sim
        for host in sim.leaders() if LEAP in sim.faults else ():
            rows = [row for row in host.database.rows.values() if not is_final(row)]
            if ids := [row.id for row in rows if record_of(row.record).due_utc > sim.utc_s + YEAR_S / 2]:
                sim.clients.cancel(ids)

    # -- Checks --------------------------------------------------------------------------------------------------------

    def on_clock_read(self, host: Host) -> None:
        self._skews[host].add(host.skew_s)

    def check_age(self, host: Host, row: TaskRow) -> None:
        """Check that a task that a leader purges is old enough in true time."""
        if (age_s := self.age_s(row)) < host.settings.finished_age_max_s - 0.01:
            raise Violation("30", f"{host.name} deletes {short(row.id)} at an age of {age_s:.1f} s")

    def age_s(self, row: TaskRow) -> float:
        """Return the true time since a task finished, or 0 if it is unfinished."""
        decided = record_of(row.record).decided
        if decided is None:
            return 0.0
        term_info = self.sim.checker.terms[decided.term]
        requested_at = term_info.commits[decided.lsn][0]
        # The row's timestamp is from the leader's clock. Only a few of that clock's skews are consistent with the
        # commit time.
        times = [row.finished_s - UTC_S - skew_s for skew_s in self._skews[term_info.host]]
        return self.sim.engine.now - min(
            time for time in times if requested_at - DECIDED_S_MAX < time < requested_at + 0.01
        )

    def wait_for_deletions(self) -> None:
        """After healing, check that every task that is old by the leader's clock is eventually purged."""
        engine = self.sim.engine
        (leader,) = self.sim.leaders()
        age_max_s = leader.settings.finished_age_max_s
        if age_max_s > SHORT_AGE_S:
            return
        rows = leader.database.rows
        before_s = leader.utc()
        count, deleted_at = len(rows), engine.now
        # An array that finished while the clock was ahead looks recent, and retains its whole sweep.
        young = [row.id for row in rows.values() if is_array(row.id) and row.finished_s >= before_s]
        kept = {array_task_id_prefix(row.id) for array in young for row in arrays_of_sweep(array, rows.get)}
        while remaining := [it for it in _finished_before(rows, before_s) if array_task_id_prefix(it) not in kept]:
            if len(rows) < count:
                count, deleted_at = len(rows), engine.now
            if engine.now > deleted_at + leader.settings.history_age_max_s + age_max_s + 15.0:
                raise Violation("31", f"{leader.name} never deletes {short(remaining[0])}")
            engine.run_until(engine.now + 1.0)


def _finished_before(rows: dict[bytes, TaskRow], before_s: float) -> list[bytes]:
    """Return the tasks that could be purged now, ignoring the leader seconds counter and retention marks."""
    all_commits = sorted((row.commit_id for row in rows.values()), key=CommitId.rank)
    return old_ids({row.id: replace(row, notability=0) for row in rows.values()}, before_s, all_commits, b"")
