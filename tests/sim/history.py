"""Checks which tasks are retained for a year, and that no task fails over inputs that may still arrive."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import FAILED_STATES, NO_INPUTS, NOTIFY, decode_report
from taskd.protocol.messages import TaskRow
from tests.sim.rows import record_of, spec_of
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

FEW_ROWS = 4


def with_short_history(settings: SchedulerSettings, seed: int) -> SchedulerSettings:
    """Shorten the history to twice `finished_age_max`. For a quarter of the seeds, also allow few rows per owner."""
    rows_max = FEW_ROWS if seed % 4 == 1 else settings.history_rows_max
    return replace(settings, history_age_max_s=2 * settings.finished_age_max_s, history_rows_max=rows_max)


def check_purge(sim: Simulation, host: Host, row: TaskRow) -> None:
    """Check that a leader does not purge a task with result files, or a failed call, too early."""
    spec = spec_of(row.spec)
    attempts = record_of(row.record).attempts
    if spec.is_from_schedule or spec.exec_of is not None or host.settings.history_rows_max == FEW_ROWS:
        return
    if spec.type == "command" and attempts and decode_report(attempts[-1].report).files is not None:
        what = "has returned files"
    elif spec.type not in ("command", NOTIFY) and row.state in FAILED_STATES and not row.retried_as:
        what = "is a failed call"
    else:
        return
    if (age_s := sim.clocks.age_s(row)) < host.settings.history_age_max_s - 0.01:
        raise Violation("50", f"{host.name} deletes {short(row.id)}, which {what}, after {age_s:.1f} s")


def check_inputs(sim: Simulation, host: Host, row: TaskRow) -> None:
    """Check that a leader does not fail a task whose inputs are on a known scheduler."""
    holder = sim.plan_of(row.id).inputs_on
    if not holder or holder not in host.database.nodes:
        return
    for attempt in record_of(row.record).attempts:
        error = decode_report(attempt.report).error
        if error is not None and error.type == NO_INPUTS:
            raise Violation("51", f"{host.name} fails {short(row.id)}, whose inputs are on scheduler {holder}")
