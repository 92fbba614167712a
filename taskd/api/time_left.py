"""Estimates a sweep's remaining run time. Only successes are sampled, because failures are often fast."""

from collections.abc import Mapping, Sequence
from statistics import fmean

from taskd.api.selection import scan_pages
from taskd.api.service import Service
from taskd.api.sweeps import Sweeps
from taskd.core.tasks.checkpoints import earlier_run_s
from taskd.core.tasks.spec import RUNNING, SUCCEEDED, deciding_attempt, decode_record
from taskd.core.tasks.sweeps import Sweep
from taskd.store.base import Query

SUCCESSES_MIN = 5
SAMPLE_MAX = 50
SHORT_TASK_S = 5.0  # For shorter tasks the gaps between tasks matter, so throughput is measured instead.
OVERDUE_FACTOR = 1.5  # A task running this much longer than any success means that the successes are not typical.


async def time_left_s(sweep: Sweep, sweeps: Sweeps, service: Service) -> float | None:
    """Estimate the seconds until a sweep finishes from a sample of its tasks. None if too few have succeeded."""
    count = await sweeps.count(sweep)
    if not count["running"] or count["succeeded"] < max(SUCCESSES_MIN, count["running"]):
        return None

    async def sample(state: int) -> list[tuple[float, float]]:
        """Sample (start, end) times of tasks in `state`. A resumed task counts as one continuous run."""
        query = Query(states=(state,), array=sweep.latest.id, limit=SAMPLE_MAX)
        runs: list[tuple[float, float]] = []
        async for rows in scan_pages(query, sweeps):
            for row in rows:
                record = decode_record(row.record)
                last = deciding_attempt(record)
                if last is not None and last.started_utc:
                    runs.append((last.started_utc - earlier_run_s(sweep.latest.spec, record.attempts), last.ended_utc))
            if len(runs) >= SAMPLE_MAX:
                break
        return runs

    successes = await sample(SUCCEEDED)
    starts = [start_utc for start_utc, _ in await sample(RUNNING)]
    return estimate_s(count, successes, starts, service.node.now_utc())


def estimate_s(
    count: Mapping[str, int], successes: Sequence[tuple[float, float]], starts: Sequence[float], now_utc: float
) -> float | None:
    """Estimate the seconds until a sweep with this `count` finishes, or return None if there is no good estimate.

    `successes` holds the (start, end) times of the latest successes, and `starts` the start times of running tasks, all
    in UTC.

    For short tasks, recent throughput is extrapolated. Otherwise each task is assumed to take the mean duration, and
    the estimate is when the last waiting task would finish.
    """
    durations = [end_utc - start_utc for start_utc, end_utc in successes]
    if len(durations) < SUCCESSES_MIN or not starts:
        return None
    longest_running_s = now_utc - min(starts)
    if longest_running_s > OVERDUE_FACTOR * max(1.0, *durations):
        return None
    mean_s = fmean(durations)
    waiting = count["queued"] + count["unmaterialized"]
    if mean_s < SHORT_TASK_S:
        span_s = max(end_utc for _, end_utc in successes) - min(start_utc for start_utc, _ in successes)
        return round((waiting + count["running"]) * span_s / len(successes)) or None
    remaining_s = sorted(max(0.0, start_utc + mean_s - now_utc) for start_utc in starts)
    if not waiting:
        return round(remaining_s[-1]) or None
    rounds, slot_index = divmod(waiting - 1, count["running"])  # Waiting tasks fill the slots round-robin.
    return round(remaining_s[slot_index * len(remaining_s) // count["running"]] + (rounds + 1) * mean_s)
