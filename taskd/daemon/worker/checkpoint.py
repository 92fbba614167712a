"""Chooses what an attempt of a `resume` task starts from: its directory on this worker, or a snapshot.

A snapshot is stored in the file store as an index plus packs that hold the file contents.
"""

from __future__ import annotations

import asyncio
import contextlib
import os

import msgspec
from msgspec.structs import replace

from taskd.api.service import ApiRequest, Caller
from taskd.core.tasks.arrays import short_id
from taskd.core.tasks.checkpoints import RECENT_S, attempt_of_fence, dispatch_order, task_of_fence
from taskd.core.tasks.spec import ORIGIN_START, ResumePlan, TaskSpec
from taskd.daemon.archive_access import ArchiveAccess, OnBytes
from taskd.daemon.relay.calls import Answer
from taskd.daemon.relay.outputs import error_of
from taskd.daemon.worker.directories import STATES_S_MAX
from taskd.errors import DiskFull, NotFound, Unavailable
from taskd.files.directory_query import DirectoryId, LastUse, UseQuery
from taskd.protocol.messages import id_text
from taskd.schema.tasks import Checkpoint, SnapshotView, UsedDirectoryView
from taskd.util.formats.limits import MOMENT_MAX
from taskd.util.formats.values import format_instant
from taskd.worker.runner.supervisor_client import SupervisorClient

Planned = tuple[ResumePlan, list[int]]  # with open descriptors for the plan's index and packs


class _ListedAttempt(msgspec.Struct):
    fence: str
    origin: str = ""


class _ListedTask(msgspec.Struct):
    """The fields of a TaskDetail that are needed here."""

    attempts: list[_ListedAttempt] = []


class ResumePlanner:
    """Plans where one attempt resumes from. Methods raise OSError and TaskdError."""

    def __init__(self, archives: ArchiveAccess, supervisor: SupervisorClient, on_bytes: OnBytes) -> None:
        self._archives = archives
        self._supervisor = supervisor
        self._on_bytes = on_bytes

    async def plan(self, task_id: bytes, spec: TaskSpec, ask: Answer) -> Planned:
        """Choose where the attempt resumes from, and open the archives that it needs.

        In order of preference:

        1. A directory from a later attempt than the leader knows about.
        2. The fallback snapshot.
        3. The directory on this worker, unless a power cut may have damaged it.
        4. The snapshots, newest first.
        5. The beginning.

        Raises NotFound if the task has snapshots but all of them are gone.
        """
        state = msgspec.json.decode(await _get(f"{id_text(task_id)}/checkpoint", spec.owner, ask), type=Checkpoint)
        directory, use = await self._find_directory(state, spec)
        if use is not None and await _is_ahead_of_leader(use, state, spec.owner, ask):
            # `repaired` triggers an immediate snapshot, because the leader has none of this state.
            copied_utc = state.snapshots[0].taken if state.snapshots else use.until_utc
            return await self._in_directory(state, UsedDirectoryView(use.fence, copied_utc, True, repaired=True), use)
        why_no_fallback = ""
        if state.fallback is not None:
            why_no_fallback = _why_no_fallback(task_id, state, directory, use)
            if not why_no_fallback:
                with contextlib.suppress(NotFound):
                    return await self._from_fallback(state, state.fallback, is_here=directory in state.directories[-1:])
                why_no_fallback = "it is gone"
        plan, descriptors = await self._from_newest_state(state, directory, use)
        if why_no_fallback:
            plan = replace(plan, text=f"{plan.text}. Its previous snapshot is not used, because {why_no_fallback}")
        if plan.kind != "directory" and use is not None and use.is_unsaved and use.fence:
            plan = replace(plan, text=f"{plan.text}. {_displaced_text(use.fence)}")
        return plan, descriptors

    async def _from_fallback(self, state: Checkpoint, fallback: SnapshotView, *, is_here: bool) -> Planned:
        plan, descriptors = await self._from_copy(state, fallback, ", its previous snapshot")
        remarks = (_displaced_text(directory.fence, is_here=is_here) for directory in state.directories[-1:])
        return replace(plan, text=". ".join([plan.text, *remarks]), is_fallback=True), descriptors

    async def _from_newest_state(
        self, state: Checkpoint, directory: UsedDirectoryView | None, use: LastUse | None
    ) -> Planned:
        if directory is not None and use is not None:
            if may_be_damaged(directory, use):
                why = ", because this machine restarted without a clean stop"
                if not state.snapshots:
                    return _from_beginning(state, why)
                if _has_space_for(state.snapshots[0], use):
                    with contextlib.suppress(NotFound, DiskFull):
                        return await self._from_copy(state, state.snapshots[0], why)
            return await self._in_directory(state, directory, use)
        if not state.snapshots:
            return _from_beginning(
                state, ", because there is no snapshot of its directory" if state.directories else ""
            )
        return await self._from_newest_available_copy(state)

    async def _from_newest_available_copy(self, state: Checkpoint) -> Planned:
        """Resume from the newest snapshot that a scheduler still has. Raises NotFound if all are gone."""
        why = _missing_from_copy(state)
        errors = []
        for copy in state.snapshots:
            try:
                return await self._from_copy(state, copy, why)
            except NotFound as error:
                errors.append(error)
            why = ", because no scheduler has the newest snapshot"
        raise NotFound(errors[0].problem, advice="to start afresh, submit the task again")

    async def _find_directory(
        self, state: Checkpoint, spec: TaskSpec
    ) -> tuple[UsedDirectoryView | None, LastUse | None]:
        """Query the supervisor for the last use of the task's directory on this worker, if there is one.

        Also returns the matching directory in the leader's list, or None if it is older or newer than those.
        """
        fences = [*(directory.fence for directory in state.directories), state.chain]
        query = UseQuery([DirectoryId(spec.owner, spec.origin, fence) for fence in fences])
        try:
            uses = await asyncio.wait_for(self._supervisor.last_uses(query), STATES_S_MAX)
        except TimeoutError:
            raise Unavailable("the task supervisor is not responding") from None
        for directory, use in zip([*state.directories, None], uses, strict=True):
            if use is not None:
                return directory, use
        return None, None

    async def _in_directory(self, state: Checkpoint, directory: UsedDirectoryView, use: LastUse) -> Planned:
        """Plan to continue in a directory that is still on this worker."""
        text = f"{ORIGIN_START} continues in the directory that the task left on this worker"
        # How long a lost attempt kept working after its newest snapshot.
        uncopied_s = min(max(0.0, use.until_utc - directory.snapshotted), MOMENT_MAX) if directory.lost else 0.0
        plan = ResumePlan(
            state.chain,
            "directory",
            text,
            directory=directory.fence,
            uncopied_s=uncopied_s,
            is_repaired=directory.repaired,
        )
        if state.snapshots:  # With this index, the next snapshot can skip unchanged files.
            with contextlib.suppress(NotFound, DiskFull):
                index = state.snapshots[0].index
                return replace(plan, index=index), await self._open([index])
        return plan, []

    async def _from_copy(self, state: Checkpoint, copy: SnapshotView, why: str) -> Planned:
        """Plan to restore a snapshot, and open its archives. `reason` is appended to the user-facing message."""
        text = f"{ORIGIN_START} continues from the snapshot of {format_instant(copy.taken)}{why}"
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


def may_be_damaged(directory: UsedDirectoryView, use: LastUse) -> bool:
    """Whether a power cut may have damaged the directory, and the newest snapshot would lose little work."""
    is_after_power_cut = use.is_before_boot and directory.lost and not use.is_clean
    return is_after_power_cut and not directory.repaired and use.until_utc - directory.snapshotted <= RECENT_S


def _has_space_for(copy: SnapshotView, use: LastUse | None) -> bool:
    """Whether a snapshot's packs and its restored files fit next to the directory that it would displace."""
    return use is None or 2 * copy.bytes < use.free_bytes


def _why_no_fallback(
    task_id: bytes, state: Checkpoint, directory: UsedDirectoryView | None, use: LastUse | None
) -> str:
    """Return why the fallback snapshot cannot be used, or "" if it can.

    A fallback abandons the newest state, so unless the user requested it, that state must be on this worker.
    """
    assert state.fallback is not None
    if not _has_space_for(state.fallback, use):
        return "it does not fit on this disk"
    for newest in state.directories[-1:]:
        is_automatic = task_of_fence(newest.fence) == task_id
        if is_automatic and directory != newest:
            return "this worker cannot keep the newer state"
    return ""


def _displaced_text(fence: str, *, is_here: bool = True) -> str:
    number = attempt_of_fence(fence)
    command = f"taskd fetch {short_id(task_of_fence(fence))} . --attempt {number} --to attempt-{number}"
    if is_here:
        return f"The displaced directory is kept: `{command}`"
    return f"The newer state is dropped, unless another worker still has its directory: `{command}`"


async def _is_ahead_of_leader(use: LastUse, state: Checkpoint, owner: str, ask: Answer) -> bool:
    """Whether the leader has no record that a directory's last attempt started, and knows of no later one.

    This happens if a scheduler that was offline for a while boots first. Its snapshots may then be days old.
    """
    if not use.fence or any(dispatch_order(it.fence) > dispatch_order(use.fence) for it in state.directories):
        return False
    try:
        task = msgspec.json.decode(await _get(id_text(task_of_fence(use.fence)), owner, ask), type=_ListedTask)
    except NotFound:
        return all(it.fence != use.fence for it in state.directories)  # Otherwise the task was purged.
    return not any(attempt.fence == use.fence and attempt.origin for attempt in task.attempts)


def _from_beginning(state: Checkpoint, why: str) -> Planned:
    return ResumePlan(state.chain, "beginning", f"{ORIGIN_START} starts from the beginning{why}"), []


def _missing_from_copy(state: Checkpoint) -> str:
    """Describe what the newest snapshot is missing, as a message suffix. Return "" if it is up to date."""
    if any(directory.repaired for directory in state.directories):
        return ", without the changes of `taskd exec`, whose directory is not available"
    copy = state.snapshots[0]
    is_newest_state = not state.directories or (copy.final and copy.taken == state.directories[-1].snapshotted)
    return "" if is_newest_state and not state.snapshot_pending else ", without the later changes in its last directory"


async def _get(path: str, owner: str, ask: Answer) -> bytes:
    """GET a path under /v1/tasks/ from the leader."""
    caller = Caller(owner, is_admin=False, may_change=False)
    response = await ask(ApiRequest("GET", f"/v1/tasks/{path}", {}, caller))
    if response.status != 200:
        error = error_of(response)
        # Only these two statuses are temporary.
        raise error if response.status in (429, 503) else NotFound(error.message)
    return response.body
