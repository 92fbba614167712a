"""Chooses what an attempt of a task with `resume` starts from: its directory on this worker, or a copy.

A *copy* is a snapshot of the directory in the file store: an index, and packs with the content of the files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os

import msgspec
from msgspec.structs import replace

from taskd.api.service import ApiRequest, Caller
from taskd.core.tasks.checkpoints import RECENT_S
from taskd.core.tasks.spec import ORIGIN_START, ResumePlan, TaskSpec
from taskd.daemon.archive_access import ArchiveAccess, OnBytes
from taskd.daemon.relay.calls import Answer
from taskd.daemon.relay.outputs import error_of
from taskd.daemon.worker.directories import STATES_S_MAX
from taskd.errors import DiskFull, NotFound, Unavailable
from taskd.files.directory_query import DirectoryId, LastUse, UseQuery
from taskd.protocol.messages import id_text
from taskd.schema.tasks import Checkpoint, CopyView, UsedDirectoryView
from taskd.util.formats.limits import MOMENT_MAX
from taskd.util.formats.values import format_instant
from taskd.worker.runner.supervisor_client import SupervisorClient

WRITEBACK_S = 60.0  # Linux has written a file to its disk after this time.

Planned = tuple[ResumePlan, list[int]]  # with the open index and packs that the plan names


class ResumePlanner:
    """For one attempt. Methods raise OSError and TaskdError."""

    def __init__(self, archives: ArchiveAccess, supervisor: SupervisorClient, on_bytes: OnBytes) -> None:
        self._archives = archives
        self._supervisor = supervisor
        self._on_bytes = on_bytes

    async def plan(self, task_id: bytes, spec: TaskSpec, ask: Answer) -> Planned:
        """Choose where the attempt resumes from, and open the archives that this needs.

        The order is: the fallback copy, if the last attempt failed soon after resuming; the directory on this worker,
        unless a power cut may have damaged it; the copies, newest first; the beginning. Raises NotFound if the task has
        copies, and all are gone.
        """
        state = await _ask_leader(task_id, spec.owner, ask)
        if state.fallback is not None:
            with contextlib.suppress(NotFound):
                return await self._from_copy(
                    state, state.fallback, ", because the last attempt failed soon after it resumed"
                )
        if found := await self._find_directory(state, spec):
            if is_better_replaced(*found):
                why = ", because this machine has restarted"
                if not state.copies:
                    return _from_beginning(state, why)
                with contextlib.suppress(NotFound, DiskFull):
                    return await self._from_copy(state, state.copies[0], why)
            return await self._in_directory(state, *found)
        if not state.copies:
            return _from_beginning(state, ", because there is no copy of its directory" if state.directories else "")
        return await self._from_newest_available_copy(state)

    async def _from_newest_available_copy(self, state: Checkpoint) -> Planned:
        """Resume from the newest copy that a scheduler still has. Raises NotFound if all copies are gone."""
        why = _missing_from_copy(state)
        errors = []
        for copy in state.copies:
            try:
                return await self._from_copy(state, copy, why)
            except NotFound as error:
                errors.append(error)
            why = ", because no scheduler has the newest copy"
        raise NotFound(errors[0].problem, advice="to start afresh, submit the task again")

    async def _find_directory(self, state: Checkpoint, spec: TaskSpec) -> tuple[UsedDirectoryView, LastUse] | None:
        """Ask the supervisor which of the task's earlier directories are here. Returns the first, with its last use."""
        if not state.directories:
            return None
        query = UseQuery([DirectoryId(spec.owner, spec.origin, directory.fence) for directory in state.directories])
        try:
            uses = await asyncio.wait_for(self._supervisor.last_uses(query), STATES_S_MAX)
        except TimeoutError:
            raise Unavailable("the task supervisor does not answer") from None
        for directory, use in zip(state.directories, uses, strict=True):
            if use is not None:
                return directory, use
        return None

    async def _in_directory(self, state: Checkpoint, directory: UsedDirectoryView, use: LastUse) -> Planned:
        """Plan to continue in a directory that is still on this worker."""
        text = f"{ORIGIN_START} continues in the directory that the task has left on this worker"
        # For how long a lost attempt kept working after its newest copy.
        uncopied_s = min(max(0.0, use.until_utc - directory.copied), MOMENT_MAX) if directory.lost else 0.0
        plan = ResumePlan(
            state.chain,
            "directory",
            text,
            directory=directory.fence,
            uncopied_s=uncopied_s,
            is_repaired=directory.repaired,
        )
        if state.copies:  # With this index, the next copy need not send the same files again.
            with contextlib.suppress(NotFound, DiskFull):
                index = state.copies[0].index
                return replace(plan, index=index), await self._open([index])
        return plan, []

    async def _from_copy(self, state: Checkpoint, copy: CopyView, why: str) -> Planned:
        """Plan to restore a copy, and open its archives. `why` is appended to the sentence that the user sees."""
        text = f"{ORIGIN_START} continues from the copy of {format_instant(copy.taken)}{why}"
        plan = ResumePlan(state.chain, "copy", text, index=copy.index, packs=copy.packs)
        return plan, await self._open([copy.index, *copy.packs])

    async def _open(self, names: list[str]) -> list[int]:
        opened = []
        with contextlib.ExitStack() as on_error:
            for name in names:
                opened.append(await self._archives.open(name, self._on_bytes, verifies=True))
                on_error.callback(os.close, opened[-1])
            on_error.pop_all()
        return opened


def is_better_replaced(directory: UsedDirectoryView, use: LastUse) -> bool:
    """Whether to discard the directory: a power cut may have damaged it, and its copy lacks only a little work.

    That applies only if the machine has restarted since the last attempt, and nobody has repaired the directory. If the
    attempt was not lost, the shutdown was probably clean, and only its last WRITEBACK_S are in doubt.
    """
    if not use.is_before_boot or directory.repaired:
        return False
    return use.until_utc - directory.copied <= (RECENT_S if directory.lost else WRITEBACK_S)


def _from_beginning(state: Checkpoint, why: str) -> Planned:
    return ResumePlan(state.chain, "beginning", f"{ORIGIN_START} starts from the beginning{why}"), []


def _missing_from_copy(state: Checkpoint) -> str:
    """What the newest copy lacks, as the end of a sentence. Empty if it lacks nothing."""
    if any(directory.repaired for directory in state.directories):
        return ", without the changes of `taskd exec`, whose directory is not available"
    copy = state.copies[0]
    is_newest_state = not state.directories or (copy.final and copy.taken == state.directories[-1].copied)
    return "" if is_newest_state and not state.uncopied else ", without the later changes in its last directory"


async def _ask_leader(task_id: bytes, owner: str, ask: Answer) -> Checkpoint:
    """Ask the leader which directories and copies the task can resume from."""
    caller = Caller(owner, is_admin=False, may_change=False)
    response = await ask(ApiRequest("GET", f"/v1/tasks/{id_text(task_id)}/checkpoint", {}, caller))
    if response.status != 200:
        error = error_of(response)
        # Only these two statuses are temporary.
        raise error if response.status in (429, 503) else NotFound(error.message)
    return msgspec.json.decode(response.body, type=Checkpoint)
