"""The scheduler settings that an operator can change. config/taskd.toml has the defaults and their reasons."""

from msgspec import Struct

from taskd.core.tasks.history import HISTORY_ROWS_MAX, HISTORY_S

STANDBY_GRACE_S = 2.5
# How long to wait for a node to reconnect after its connection broke. A redial takes at least 0.05 s.
LOST_WAIT_S = 0.15
REVIEWS_PER_RETENTION_PERIOD = 7  # History reviews per `finished_age_max`: by default, one a day.
PURGE_S = 60.0
PURGE_MIN_S = 1.0  # The minimum interval between purges, for retention periods of only a few seconds.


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
    standby_grace_s: float = 0.0  # 0: use the defaults of `replication_wait_s` and `lost_standby_wait_s`
    hand_over_after_s: float = 10.0
    empty_wait_s: float = 10.0
    finished_age_max_s: float = 7 * 86_400.0
    # These two limit retained tasks (see tasks/history.py). Only tests change them.
    history_age_max_s: float = HISTORY_S
    history_rows_max: int = HISTORY_ROWS_MAX  # per owner, including array tasks
    trust_workers_about_users: bool = False
    fair_share: bool = True
    user_max: dict[str, int] = {}  # by resource, in whole units
    preemption: bool = False
    preemption_wait_s: float = 60.0  # A task waits this long before it preempts others.
    preemption_exempt_s: float = 600.0  # Younger attempts are not preempted. The time doubles after each preemption.
    window: int = 8192  # waiting tasks held in memory per scheduling class; the rest are only on disk
    is_shared: bool = False  # all schedulers share one database

    @property
    def replication_wait_s(self) -> float:
        """How long replies wait for a standby that is connected or expected."""
        return self.standby_grace_s or STANDBY_GRACE_S

    @property
    def lost_standby_wait_s(self) -> float:
        """How long replies wait for a standby whose connection broke.

        The default is short, because the standby's process is probably dead and all clients are waiting. With
        `min_replicas` the wait is longer, because the alternative is an error.
        """
        return self.replication_wait_s if self.standby_grace_s or self.min_replicas else LOST_WAIT_S

    @property
    def purge_wait_s(self) -> float:
        """The interval between scans for finished tasks that are old enough to purge."""
        return min(PURGE_S, max(PURGE_MIN_S, self.finished_age_max_s / 10))

    @property
    def review_wait_s(self) -> float:
        """The interval between full passes over the history."""
        return self.finished_age_max_s / REVIEWS_PER_RETENTION_PERIOD
