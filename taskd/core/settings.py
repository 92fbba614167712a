"""The scheduler settings that an operator can change. config/taskd.toml has the defaults and their reasons."""

from __future__ import annotations

from msgspec import Struct

from taskd.core.tasks.history import HISTORY_ROWS_MAX, HISTORY_S

STANDBY_GRACE_S = 2.5
# How long to wait for a node to reconnect after its connection broke. A redial takes at least 0.05 s.
LOST_WAIT_S = 0.15
REVIEWS_PER_AGE = 7  # Reviews of the history within `finished_age_max`: by default, one a day.
PURGE_S = 60.0
PURGE_MIN_S = 1.0  # The shortest time between two purges. It applies if finished tasks are kept for only seconds.


class SchedulerSettings(Struct, frozen=True):
    """Durations in seconds; `prefetch_max` is per slot."""

    queued_max: int = 10_000_000
    worker_grace_s: float = 5.0
    long_task_grace_s: float = 300.0
    restart_grace_s: float = 10.0
    prefetch_s: float = 0.25
    prefetch_max: int = 512
    crash_limit: int = 3
    min_replicas: int = 0
    standby_grace_s: float = 0.0  # 0: the defaults of `copy_wait_s` and `lost_standby_wait_s`
    hand_over_after_s: float = 10.0
    empty_wait_s: float = 10.0
    finished_age_max_s: float = 7 * 86_400.0
    # These two bound the notable tasks (see tasks/history.py). Only tests change them.
    history_age_max_s: float = HISTORY_S
    history_rows_max: int = HISTORY_ROWS_MAX  # for each owner, with the entries of sweeps
    trust_workers_about_users: bool = False
    fair_share: bool = True
    user_max: dict[str, int] = {}  # by resource, in whole units
    preemption: bool = False
    preemption_wait_s: float = 60.0  # A task waits this long before others give way to it.
    preemption_exempt_s: float = 600.0  # A younger attempt does not give way. The time doubles after each stop.
    window: int = 8192  # waiting tasks in memory for each scheduling class; the others are only on disk
    is_shared: bool = False  # all schedulers have the same database

    @property
    def copy_wait_s(self) -> float:
        """How long replies wait for a standby that is connected or expected."""
        return self.standby_grace_s or STANDBY_GRACE_S

    @property
    def lost_standby_wait_s(self) -> float:
        """How long replies wait for a standby whose connection broke.

        The default is short, because the standby's process is probably dead and all clients are waiting. With
        `min_replicas` the wait is longer, because the alternative is an error.
        """
        return self.copy_wait_s if self.standby_grace_s or self.min_replicas else LOST_WAIT_S

    @property
    def purge_wait_s(self) -> float:
        """The time between two searches for finished tasks that are old enough to be removed."""
        return min(PURGE_S, max(PURGE_MIN_S, self.finished_age_max_s / 10))

    @property
    def review_wait_s(self) -> float:
        """The time between two passes over the whole history."""
        return self.finished_age_max_s / REVIEWS_PER_AGE
