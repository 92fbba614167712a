"""The resource usage report endpoint. See docs/decisions/0081-task-history-and-usage.md."""

from collections.abc import AsyncIterator
from functools import partial
from typing import cast, get_args

from taskd.api.bodies import encode
from taskd.api.parameters import ChoiceParameter, TextParameter, parse_field
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.visibility import visible_owner
from taskd.errors import InvalidRequest
from taskd.schema.usage import UsageReport, UsageRow
from taskd.store.usage import GroupBy, UsagePage, UsageQuery, UsageSums
from taskd.util.formats.natural_order import natural_key
from taskd.util.formats.values import format_duration, format_instant, parse_past_time_utc

SINCE = TextParameter(
    "since", "Start of the period: a duration before now such as 30d, or ISO 8601 with a time zone. Default: 7d", 64
)
UNTIL = TextParameter("until", "End of the period, in the same format. Default: now", 64)
BY = ChoiceParameter("by", "How to group the rows", get_args(GroupBy), "user")

SINCE_DEFAULT = "7d"
ROWS_MAX = 10_000  # Users can create any number of queues. Names beyond this share the OTHERS row.
OTHERS = "(others)"
HOUR_S = 3600
GIB = 1 << 30


async def usage(request: ApiRequest, service: Service) -> ApiResponse:
    """The resources that stored tasks reserved and used between two times."""
    now_utc = service.node.now_utc()
    read_time = partial(parse_past_time_utc, now_utc=now_utc)
    since_utc = parse_field(read_time, SINCE.read(request.query) or SINCE_DEFAULT, SINCE.name)
    until_utc = min(now_utc, parse_field(read_time, UNTIL.read(request.query) or "0", UNTIL.name))
    if since_utc >= until_utc:
        raise InvalidRequest(f"the start must be before the end, {format_instant(until_utc)}", field=SINCE.name)
    by = cast(GroupBy, BY.read(request.query))
    query = UsageQuery(
        since_utc, until_utc, by, visible_owner(request.caller, service) or "", service.cluster.worker_sizes()
    )
    # Stream the response, because a relaying node does not wait minutes for a response to start.
    return ApiResponse(stream=_report_chunks(query, now_utc, service))


async def _report_chunks(query: UsageQuery, now_utc: float, service: Service) -> AsyncIterator[bytes]:
    """Yield an empty chunk to start the response once the store responds, then the usage report as JSON."""
    totals = _UsageTotals(service)
    page = await service.tasks.usage(query, b"")
    yield b""
    while page.last_id is not None:
        totals.add(page)
        page = await service.tasks.usage(query, page.last_id)
    yield encode(await totals.report(query, now_utc))


class _UsageTotals:
    """Accumulates the pages of a usage query."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._groups: dict[str, UsageSums] = {}
        self._total = UsageSums()
        self._first_finished_utc: float | None = None

    def add(self, page: UsagePage) -> None:
        """Add one page of usage to the report. Groups beyond ROWS_MAX are summed under OTHERS."""
        for key, sums in page.groups.items():
            name = key if isinstance(key, str) else self._service.cluster.node_name(key)
            if name not in self._groups and len(self._groups) >= ROWS_MAX:
                name = OTHERS
            self._groups.setdefault(name, UsageSums()).add(sums)
            self._total.add(sums)
        if page.first_finished_utc is not None:
            self._first_finished_utc = min(page.first_finished_utc, self._first_finished_utc or page.first_finished_utc)

    async def report(self, query: UsageQuery, now_utc: float) -> UsageReport:
        """Build the report, sorted by reserved CPU hours (highest first), with warnings about what may be missing."""
        groups = self._groups
        rows = await self._service.time_slicer.map(
            lambda name: _usage_row(name, groups[name]), sorted(groups, key=natural_key)
        )
        rows.sort(key=lambda row: row.cpu_hours_reserved, reverse=True)
        complete_since_utc, incomplete_warning = self._complete_since(query.since_utc, now_utc)
        warnings = [incomplete_warning] if incomplete_warning else []
        if query.owner:
            warnings.append(f"Only the tasks of {query.owner} are counted. Administrators see those of all users.")
        if self._total.estimated_attempts:
            warnings.append(
                f"{self._total.estimated_attempts:,} of the attempts ran on machines whose size is no longer known. "
                "They count as one reserved CPU, unless they requested more."
            )
        total = _usage_row("total", self._total)
        owner = query.owner or None
        return UsageReport(query.since_utc, query.until_utc, query.by, rows, total, complete_since_utc, owner, warnings)

    def _complete_since(self, since_utc: float, now_utc: float) -> tuple[float, str]:
        """Return the time from which the history is complete, and a warning if that is after `since_utc`."""
        age_max_s = self._service.cluster.finished_age_max_s()
        kept_since_utc = now_utc - age_max_s if age_max_s else 0.0
        # The retention may have been shorter in the past, which only the oldest task reveals.
        first_finished_utc = self._first_finished_utc or now_utc
        complete_since_utc = max(since_utc, kept_since_utc, first_finished_utc)
        if kept_since_utc > since_utc:
            return complete_since_utc, (
                f"Short tasks and calls are kept for only {format_duration(age_max_s)}, so tasks that finished before "
                f"{format_instant(kept_since_utc)} may be missing. To keep them longer, raise finished_age_max in the "
                "section [scheduler]."
            )
        if first_finished_utc > since_utc:
            return complete_since_utc, (
                f"No task that finished before {format_instant(first_finished_utc)} is kept. "
                "If there were earlier tasks, they were deleted and are missing here."
            )
        return complete_since_utc, ""


def _usage_row(name: str, sums: UsageSums) -> UsageRow:
    """Build one report row, in hours. Used CPU time or memory is None if no attempt was measured."""
    is_cpu_unknown = 0 < sums.attempts == sums.cpu_unknown_attempts
    is_memory_unknown = 0 < sums.attempts == sums.memory_unknown_attempts
    return UsageRow(
        name=name,
        tasks=sums.tasks,
        attempts=sums.attempts,
        cpu_hours_reserved=sums.cpu_reserved_s / HOUR_S,
        cpu_hours_used=None if is_cpu_unknown else sums.cpu_used_s / HOUR_S,
        gpu_hours_reserved=sums.gpu_reserved_s / HOUR_S,
        memory_gib_hours_reserved=sums.memory_reserved_byte_s / GIB / HOUR_S,
        memory_gib_hours_used=None if is_memory_unknown else sums.memory_used_byte_s / GIB / HOUR_S,
        cpu_unknown_attempts=sums.cpu_unknown_attempts,
        memory_unknown_attempts=sums.memory_unknown_attempts,
    )
