"""API schemas for resource usage accounting."""

from typing import Literal

from taskd.schema.base import ResponseBody


class UsageRow(ResponseBody, frozen=True):
    """The resources reserved and used by the attempts of one user, queue or machine. A task that ran on several
    machines counts toward `tasks` on the last machine only.

    Usage is measured for commands when they exit; GPU usage is not measured. `cpu_unknown_attempts` and
    `memory_unknown_attempts` count the attempts missing from `cpu_hours_used` and `memory_gib_hours_used`, which are
    null if no attempt was measured. Used memory is each attempt's peak multiplied by its duration.
    """

    name: str
    tasks: int
    attempts: int
    cpu_hours_reserved: float
    cpu_hours_used: float | None
    gpu_hours_reserved: float
    memory_gib_hours_reserved: float
    memory_gib_hours_used: float | None
    cpu_unknown_attempts: int
    memory_unknown_attempts: int


class UsageReport(ResponseBody, frozen=True):
    """Usage over a time range, sorted by reserved CPU hours in descending order.

    Tasks that finished before `complete_since` may have been deleted. If no task is missing, it equals `since`. `owner`
    is set if the caller may see only their own tasks. `warnings` are human-readable reasons why the totals may be
    incomplete.
    """

    since: float
    until: float
    by: Literal["user", "queue", "machine"]
    rows: list[UsageRow]
    total: UsageRow
    complete_since: float
    owner: str | None
    warnings: list[str]
