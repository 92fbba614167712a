"""Chooses what an attempt of a `resume` task starts from: its directory on this worker, or a snapshot.

A snapshot is stored in the file store as an index plus packs that hold the file contents.
"""

import asyncio
import contextlib
import os

import msgspec
from msgspec.structs import replace

from taskd.api.service import ApiRequest, Caller
from taskd.core.tasks.arrays import short_id
from taskd.core.tasks.checkpoints import RECENT_S, dispatch_order, parse_fence_attempt_number, parse_fence_task_id
from taskd.core.tasks.spec import FRESH_START_TEXT, ORIGIN_TEXT_PREFIX, ResumePlan, TaskSpec
from taskd.daemon.archive_access import ArchiveAccess, OnProgress
from taskd.daemon.relay.calls import RequestHandler
from taskd.daemon.relay.outputs import error_from_response
from taskd.daemon.worker.directories import STATES_S_MAX
from taskd.errors import DiskFull, NotFound, Unavailable
from taskd.files.directory_query import DirectoryId, LastUse, UseQuery
from taskd.protocol.messages import id_text
from taskd.schema.tasks import Checkpoint, SnapshotView, UsedDirectoryView
from taskd.util.formats.limits import TIMESTAMP_MAX
from taskd.util.formats.values import format_instant
from taskd.worker.runner.supervisor_client import SupervisorClient

OpenedPlan = tuple[ResumePlan, list[int]]  # with open descriptors for the plan's index and packs


class _ListedAttempt(msgspec.Struct):
    fence: str
    origin: str = ""


class _ListedTask(msgspec.Struct):
    """The fields of a TaskDetail that are needed here."""

    attempts: list[_ListedAttempt] = []


class ResumePlanner:
    """Plans where one attempt resumes from. Methods raise OSError and TaskdError."""

    def __init__(self, archives: ArchiveAccess, supervisor: SupervisorClient, on_progress: OnProgress) -> None:
        self._archives = archives
        self._supervisor = supervisor
        self._on_progress = on_progress

    async def plan(self, task_id: bytes, spec: TaskSpec, api: RequestHandler) -> OpenedPlan:
        """Choose the saved state that an attempt of a `resume` task starts from, and open the archives it needs.

        In order of preference:
        1. A directory from a later attempt than the leader knows about.
        2. The fallback: an older snapshot, if the task must roll back to one.
        3. The task's directory on this worker, unless a power cut may have corrupted it.
        4. The snapshots, newest first.
        5. The beginning.

        Returns the plan and the archives' file descriptors. Raises NotFound if the task has snapshots but all of them
        are gone.
        """
        checkpoint = msgspec.json.decode(
            await _get_from_leader(f"{id_text(task_id)}/checkpoint", spec.owner, api), type=Checkpoint
        )
        directory, last_use = await self._find_directory(checkpoint, spec)
        if last_use is not None and await _is_ahead_of_leader(last_use, checkpoint, spec.owner, api):
            # `repaired` triggers an immediate snapshot, because the leader has none of this state.
            snapshotted_utc = checkpoint.snapshots[0].taken if checkpoint.snapshots else last_use.until_utc
            return await self._in_directory(
                checkpoint, UsedDirectoryView(last_use.fence, snapshotted_utc, True, repaired=True), last_use
            )
        no_fallback_reason = ""
        if checkpoint.fallback is not None:
            no_fallback_reason = _no_fallback_reason(task_id, checkpoint, directory, last_use)
            if not no_fallback_reason:
                with contextlib.suppress(NotFound):
                    return await self._from_fallback(
                        checkpoint, checkpoint.fallback, is_local=directory in checkpoint.directories[-1:]
                    )
                no_fallback_reason = "it is gone"
        plan, descriptors = await self._from_latest_state(checkpoint, directory, last_use)
        if no_fallback_reason:
            plan = replace(plan, text=f"{plan.text}. Its previous snapshot is not used, because {no_fallback_reason}")
        if plan.kind != "directory" and last_use is not None and last_use.is_unsaved and last_use.fence:
            plan = replace(plan, text=f"{plan.text}. {_displaced_text(last_use.fence)}")
        return plan, descriptors

    async def _from_fallback(self, checkpoint: Checkpoint, fallback: SnapshotView, *, is_local: bool) -> OpenedPlan:
        """Plan to resume from an earlier snapshot instead of the task's latest state, which may be corrupt.

        The plan's text tells the user how to fetch the directory with that latest state, identified by its attempt's
        fence (task ID and attempt number). `is_local` only selects the wording: on this worker the directory is known
        to be kept, while on another it may be gone.
        """
        plan, descriptors = await self._from_snapshot(checkpoint, fallback, ", its previous snapshot")
        remarks = (_displaced_text(directory.fence, is_local=is_local) for directory in checkpoint.directories[-1:])
        return replace(plan, text=". ".join([plan.text, *remarks]), is_fallback=True), descriptors

    async def _from_latest_state(
        self, checkpoint: Checkpoint, directory: UsedDirectoryView | None, last_use: LastUse | None
    ) -> OpenedPlan:
        """Plan to resume from the task's latest state: its directory on this worker, else a snapshot, else the
        beginning.

        `directory` and `last_use` describe that directory, as known to the leader and to the supervisor, if it exists.
        """
        if directory is not None and last_use is not None:
            if should_prefer_snapshot(directory, last_use):
                reason = ", because this machine restarted without a clean stop"
                if not checkpoint.snapshots:
                    return _from_beginning(checkpoint, reason)
                if _has_space_for(checkpoint.snapshots[0], last_use):
                    with contextlib.suppress(NotFound, DiskFull):
                        return await self._from_snapshot(checkpoint, checkpoint.snapshots[0], reason)
            return await self._in_directory(checkpoint, directory, last_use)
        if not checkpoint.snapshots:
            return _from_beginning(
                checkpoint, ", because there is no snapshot of its directory" if checkpoint.directories else ""
            )
        return await self._from_latest_available_snapshot(checkpoint)

    async def _from_latest_available_snapshot(self, checkpoint: Checkpoint) -> OpenedPlan:
        """Resume from the latest snapshot that a scheduler still has. Raises NotFound if all are gone."""
        reason = _describe_missing_changes(checkpoint)
        errors = []
        for snapshot in checkpoint.snapshots:
            try:
                return await self._from_snapshot(checkpoint, snapshot, reason)
            except NotFound as error:
                errors.append(error)
            reason = ", because no scheduler has the newest snapshot"
        raise NotFound(errors[0].problem, advice="to start afresh, submit the task again")

    async def _find_directory(
        self, checkpoint: Checkpoint, spec: TaskSpec
    ) -> tuple[UsedDirectoryView | None, LastUse | None]:
        """Query the supervisor for the task's directory on this worker. Raises Unavailable.

        Returns its entry in the leader's list (None if it is older or newer than those) and its last use, or (None,
        None) if there is no directory.
        """
        fences = [*(directory.fence for directory in checkpoint.directories), checkpoint.chain]
        query = UseQuery([DirectoryId(spec.owner, spec.origin, fence) for fence in fences])
        try:
            last_uses = await asyncio.wait_for(self._supervisor.last_uses(query), STATES_S_MAX)
        except TimeoutError:
            raise Unavailable("the task supervisor is not responding") from None
        for directory, last_use in zip([*checkpoint.directories, None], last_uses, strict=True):
            if last_use is not None:
                return directory, last_use
        return None, None

    async def _in_directory(
        self, checkpoint: Checkpoint, directory: UsedDirectoryView, last_use: LastUse
    ) -> OpenedPlan:
        """Plan to continue in a directory that is still on this worker."""
        text = f"{ORIGIN_TEXT_PREFIX} continues in the directory that the task left on this worker"
        # How long a lost attempt kept working after its latest snapshot.
        unsnapshotted_s = (
            min(max(0.0, last_use.until_utc - directory.snapshotted), TIMESTAMP_MAX) if directory.lost else 0.0
        )
        plan = ResumePlan(
            checkpoint.chain,
            "directory",
            text,
            directory=directory.fence,
            unsaved_s=unsnapshotted_s,
            is_repaired=directory.repaired,
        )
        if checkpoint.snapshots:  # With this index, the next snapshot can skip unchanged files.
            with contextlib.suppress(NotFound, DiskFull):
                index = checkpoint.snapshots[0].index
                return replace(plan, index=index), await self._open_archives([index])
        return plan, []

    async def _from_snapshot(self, checkpoint: Checkpoint, snapshot: SnapshotView, reason: str) -> OpenedPlan:
        """Plan to restore a snapshot, and open its archives. `reason` is appended to the user-facing message."""
        text = f"{ORIGIN_TEXT_PREFIX} continues from the snapshot of {format_instant(snapshot.taken)}{reason}"
        plan = ResumePlan(checkpoint.chain, "copy", text, index=snapshot.index, packs=snapshot.packs)
        return plan, await self._open_archives([snapshot.index, *snapshot.packs])

    async def _open_archives(self, names: list[str]) -> list[int]:
        """Open and verify a snapshot's archives, and return their descriptors. On error, none is left open."""
        descriptors = []
        with contextlib.ExitStack() as on_error:
            for name in names:
                descriptors.append(await self._archives.open(name, self._on_progress, should_verify=True))
                on_error.callback(os.close, descriptors[-1])
            on_error.pop_all()
        return descriptors


def should_prefer_snapshot(directory: UsedDirectoryView, last_use: LastUse) -> bool:
    """Whether to resume from the latest snapshot although the task's directory is still on this worker.

    That is the case if a power cut may have corrupted the directory, and the snapshot would lose little work.
    """
    is_after_power_cut = last_use.is_before_boot and directory.lost and not last_use.is_clean
    return is_after_power_cut and not directory.repaired and last_use.until_utc - directory.snapshotted <= RECENT_S


def _has_space_for(snapshot: SnapshotView, last_use: LastUse | None) -> bool:
    """Whether a snapshot's packs and its restored files fit next to the directory that it would displace."""
    return last_use is None or 2 * snapshot.bytes < last_use.free_bytes


def _no_fallback_reason(
    task_id: bytes, checkpoint: Checkpoint, directory: UsedDirectoryView | None, last_use: LastUse | None
) -> str:
    """Return why the fallback (an older snapshot) cannot be used, or "" if it can.

    A fallback abandons the latest state, so unless the user requested it, that state must be on this worker, where it
    can be kept.
    """
    assert checkpoint.fallback is not None
    if not _has_space_for(checkpoint.fallback, last_use):
        return "it does not fit on this disk"
    for latest in checkpoint.directories[-1:]:
        is_automatic = parse_fence_task_id(latest.fence) == task_id
        if is_automatic and directory != latest:
            return "this worker cannot keep the newer state"
    return ""


def _displaced_text(fence: str, *, is_local: bool = True) -> str:
    """Return a message on how to fetch the directory of attempt `fence`, which a snapshot is replacing.

    `is_local` means that the directory is on this worker.
    """
    attempt_number = parse_fence_attempt_number(fence)
    command = (
        f"taskd fetch {short_id(parse_fence_task_id(fence))} . --attempt {attempt_number} --to attempt-{attempt_number}"
    )
    if is_local:
        return f"The displaced directory is kept: `{command}`"
    return f"The newer state is dropped, unless another worker still has its directory: `{command}`"


async def _is_ahead_of_leader(last_use: LastUse, checkpoint: Checkpoint, owner: str, api: RequestHandler) -> bool:
    """Whether the task's directory on this worker has newer state than anything that the leader knows about.

    That is so if the leader has no record that the directory's last attempt started, and knows of no later attempt. It
    happens if a scheduler that was offline for a while boots first. Its snapshots may then be days old.
    """
    if not last_use.fence or any(
        dispatch_order(it.fence) > dispatch_order(last_use.fence) for it in checkpoint.directories
    ):
        return False
    try:
        task = msgspec.json.decode(
            await _get_from_leader(id_text(parse_fence_task_id(last_use.fence)), owner, api), type=_ListedTask
        )
    except NotFound:
        return all(it.fence != last_use.fence for it in checkpoint.directories)  # Otherwise the task was purged.
    return not any(attempt.fence == last_use.fence and attempt.origin for attempt in task.attempts)


def _from_beginning(checkpoint: Checkpoint, reason: str) -> OpenedPlan:
    return ResumePlan(checkpoint.chain, "beginning", FRESH_START_TEXT + reason), []


def _describe_missing_changes(checkpoint: Checkpoint) -> str:
    """Describe the changes that the latest snapshot is missing, as a message suffix, or "" if there are none."""
    if any(directory.repaired for directory in checkpoint.directories):
        return ", without the changes of `taskd exec`, whose directory is not available"
    snapshot = checkpoint.snapshots[0]
    is_latest_state = not checkpoint.directories or (
        snapshot.final and snapshot.taken == checkpoint.directories[-1].snapshotted
    )
    return (
        ""
        if is_latest_state and not checkpoint.snapshot_pending
        else ", without the later changes in its last directory"
    )


async def _get_from_leader(path: str, owner: str, api: RequestHandler) -> bytes:
    """GET a path under /v1/tasks/ from the leader, as `owner`. Permanent errors become NotFound."""
    caller = Caller(owner, is_admin=False, may_change=False)
    response = await api(ApiRequest("GET", f"/v1/tasks/{path}", {}, caller))
    if response.status != 200:
        error = error_from_response(response)
        # Only these two statuses are temporary.
        raise error if response.status in (429, 503) else NotFound(error.message)
    return response.body
