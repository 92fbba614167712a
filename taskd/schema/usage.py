"""The JSON of the API about who has used how much."""

from __future__ import annotations

from typing import Literal

from taskd.schema.base import ResponseBody


class UsageRow(ResponseBody, frozen=True):
    """What the attempts of one user, queue or machine have reserved and used. A task that ran on several machines is in
    the `tasks` of the last machine only.

    Use is measured for commands, when they end; the use of GPUs is not measured. `cpu_unknown_attempts` and
    `memory_unknown_attempts` count the attempts that are missing in `cpu_hours_used` and `memory_gib_hours_used`. These
    two are null if no attempt was measured. Used memory is the peak of each attempt, multiplied by its time."""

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
    """The usage between two times, with the most reserved CPU hours first.

    Tasks that ended before `complete_since` may have been deleted. If no task is missing, it equals `since`. `owner` is
    set if the caller may see only their own tasks. `warnings` explain, for people, why the sums may be incomplete."""

    since: float
    until: float
    by: Literal["user", "queue", "machine"]
    rows: list[UsageRow]
    total: UsageRow
    complete_since: float
    owner: str | None
    warnings: list[str]
