"""The state from which a task with `resume` continues: for its next attempt, and for a retry."""

from __future__ import annotations

from collections.abc import Iterable

from taskd.api.bodies import answer
from taskd.api.directories import places_of
from taskd.api.selection import ROWS_AT_ONCE, find_own_row, scan_pages
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.checkpoints import resume_state
from taskd.core.tasks.spec import KeptCopy, Outcome, ResumeState, decode_record, decode_report, decode_spec
from taskd.schema.tasks import Checkpoint, CopyView, UsedDirectoryView
from taskd.store.base import Query


async def checkpoint(request: ApiRequest, service: Service) -> ApiResponse:
    """The copies and directories from which the next attempt of a task can start."""
    row = await find_own_row(request, service)
    spec = decode_spec(row.spec)
    state = resume_state(row.id, spec, decode_record(row.record)) if spec.resumes else ResumeState(row.id)
    return answer(
        Checkpoint(
            chain=state.chain.hex(),
            copies=list(map(_copy_view, state.copies)),
            directories=[
                UsedDirectoryView(it.fence, it.copied_s, it.is_lost, it.is_repaired) for it in state.directories
            ],
            fallback=_copy_view(state.fallback) if state.fallback is not None else None,
            uncopied=bool(state.only_on),
        )
    )


def _copy_view(kept: KeptCopy) -> CopyView:
    copy = kept.copy
    return CopyView(copy.index, copy.packs, copy.size_bytes, copy.taken_s, copy.is_final)


async def find_repairs(owners: Iterable[str], since_s: float, service: Service) -> dict[str, int]:
    """The directories that `taskd exec` may have changed since this time: the node ids of their workers, by fencing
    token. The database knows this even if a worker is gone."""
    query = Query(types=("command",), owners=tuple(owners), ended_after_s=since_s, limit=ROWS_AT_ONCE)
    repaired = {}
    async for page in scan_pages(query, service.tasks):
        for row in page:
            if b"exec_of" not in row.spec or decode_spec(row.spec).exec_of is None:  # The first test is much quicker.
                continue
            for _, attempt, directory in places_of(row):
                has_started = attempt.outcome is not Outcome.SPAWN_FAILED
                if has_started and not decode_report(attempt.report).has_changed_no_file:
                    repaired[directory.fence] = attempt.worker
    return repaired
