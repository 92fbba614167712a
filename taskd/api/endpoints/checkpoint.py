"""The state from which a task with `resume` continues: for its next attempt, and for a retry."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from taskd.api.bodies import answer
from taskd.api.directories import ask_worker, places_of
from taskd.api.selection import find_own_row
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.checkpoints import resume_state, state_for_retry
from taskd.core.tasks.spec import KeptCopy, ResumeState, decode_record, decode_spec
from taskd.errors import NotFound, WorkerUnreachable
from taskd.files.directory_query import DirectoryId, LastUse, UseQuery
from taskd.protocol.messages import TaskRow
from taskd.schema.tasks import Checkpoint, CopyView, UsedDirectoryView


async def checkpoint(request: ApiRequest, service: Service) -> ApiResponse:
    """The copies and directories from which the next attempt of a task can start."""
    row = await find_own_row(request, service)
    spec = decode_spec(row.spec)
    state = resume_state(row.id, spec, decode_record(row.record)) if spec.resumes else ResumeState(row.id)
    return answer(
        Checkpoint(
            chain=state.chain.hex(),
            copies=list(map(_copy_view, state.copies)),
            directories=[UsedDirectoryView(it.fence, it.copied_s, it.is_lost) for it in state.directories],
            fallback=_copy_view(state.fallback) if state.fallback is not None else None,
            uncopied=bool(state.only_on),
        )
    )


def _copy_view(kept: KeptCopy) -> CopyView:
    copy = kept.copy
    return CopyView(copy.index, copy.packs, copy.size_bytes, copy.taken_s, copy.is_final)


async def states_for_retries(rows: Sequence[TaskRow], service: Service) -> dict[bytes, ResumeState]:
    """What the retries of these finished tasks inherit, by the ids of those that have a state to pass on.

    A directory that `taskd exec` has entered may have been mended by hand. Then it alone has the newest state.
    """
    states = {row.id: state for row in rows if (state := state_for_retry(row)) is not None}
    by_worker = defaultdict[int, dict[bytes, DirectoryId]](dict)
    for row in rows:
        if row.id in states and (places := places_of(row)):
            by_worker[places[-1].attempt.worker][row.id] = places[-1].directory

    async def ask(worker: int, directories: dict[bytes, DirectoryId]) -> None:
        with suppress(WorkerUnreachable, NotFound):
            uses = await ask_worker(worker, UseQuery(list(directories.values())), list[LastUse | None], service)
            for task_id, use in zip(directories, uses, strict=False):
                if use is not None and use.was_entered:
                    states[task_id] = replace(states[task_id], only_on=worker, fallback=None)

    await asyncio.gather(*(ask(worker, directories) for worker, directories in by_worker.items()))
    return states
