"""What a `resume` task is restored from after a power loss, or when part of the cluster is unresponsive."""

import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from msgspec.structs import replace

from taskd.api.service import ApiRequest, ApiResponse
from taskd.core.tasks.spec import TaskSpec
from taskd.daemon.worker.checkpoint import ResumePlanner
from taskd.errors import DiskFull, NotFound, TaskdError, Unavailable
from taskd.files.directory_query import LastUse, UseQuery
from taskd.schema.tasks import Checkpoint, SnapshotView, UsedDirectoryView

SNAPSHOT_UTC = 1000.0


def fence(lsn: int) -> str:
    return f"1.1.1.{lsn}.{lsn}.{bytes(16).hex()}"


class RestartedWorker:
    """A worker that lost power one second after a task's last snapshot. The task's directory still exists."""

    def __init__(self) -> None:
        snapshot = SnapshotView("index", ("pack",), 1, SNAPSHOT_UTC, final=False)
        self.state = Checkpoint("chain", [snapshot], [UsedDirectoryView(fence(2), SNAPSHOT_UTC, lost=True)])
        self.origins = {fence(1): "known", fence(2): "known"}  # By fence, for the attempts that the leader lists.
        self.use = LastUse(SNAPSHOT_UTC + 1, is_before_boot=True, fence=fence(2), is_unsaved=True, free_bytes=100)
        self.query_leader = AsyncMock(side_effect=self._respond)
        self.last_uses = AsyncMock(side_effect=self._find_uses)
        self.open_archive = AsyncMock(side_effect=lambda *_, **__: os.open(os.devnull, os.O_RDONLY))

    def _respond(self, request: ApiRequest) -> ApiResponse:
        attempts = [{"fence": fence, "origin": origin} for fence, origin in self.origins.items()]
        body = self.state if request.path.endswith("/checkpoint") else {"attempts": attempts}
        return ApiResponse(body=msgspec.json.encode(body))

    def _find_uses(self, query: UseQuery) -> list[LastUse | None]:
        return [self.use if directory.fence in (self.use.fence, "chain") else None for directory in query.directories]

    async def resume(self, task_id: bytes = bytes(16)) -> str:
        """Plan the next attempt and return the user-facing description."""
        archives: Any = SimpleNamespace(open=self.open_archive)
        supervisor: Any = SimpleNamespace(last_uses=self.last_uses)
        planner = ResumePlanner(archives, supervisor, lambda *_: None)
        plan, descriptors = await planner.plan(task_id, TaskSpec("command"), self.query_leader)
        for descriptor in descriptors:
            os.close(descriptor)
        return plan.text


async def test_task_resumes_from_recent_snapshot_instead_of_directory_after_power_loss() -> None:
    text = await RestartedWorker().resume()
    assert "continues from the snapshot" in text
    assert "taskd fetch 00000000 . --attempt 2" in text


@pytest.mark.parametrize("change", [{"is_clean": True}, {"free_bytes": 0}], ids=["clean stop", "no space for both"])
async def test_task_resumes_in_its_directory_after_clean_shutdown_or_without_space_for_snapshot(
    change: dict[str, Any],
) -> None:
    worker = RestartedWorker()
    worker.use = replace(worker.use, **change)
    assert "continues in the directory" in await worker.resume()


@pytest.mark.parametrize(
    ("lsn", "origin", "is_trusted"),
    [
        pytest.param(4, None, True, id="unknown and later"),
        pytest.param(4, "", True, id="known only from the worker"),
        pytest.param(4, "known", False, id="duplicate superseded by earlier attempt"),
        pytest.param(0, None, False, id="unknown and earlier"),
    ],
)
async def test_task_resumes_in_directory_of_later_attempt_unknown_to_leader(
    lsn: int, origin: str | None, is_trusted: bool
) -> None:
    worker = RestartedWorker()
    worker.use = replace(worker.use, fence=fence(lsn))
    if origin is not None:
        worker.origins[fence(lsn)] = origin
    assert ("continues in the directory" in await worker.resume()) == is_trusted


@pytest.mark.parametrize("error", [NotFound("no scheduler has it"), DiskFull("the cache is too small")])
async def test_task_resumes_in_its_directory_if_snapshot_cannot_be_fetched(error: TaskdError) -> None:
    worker = RestartedWorker()
    worker.open_archive.side_effect = error
    assert "continues in the directory" in await worker.resume()


async def test_supervisor_timeout_is_not_treated_as_missing_directory() -> None:
    worker = RestartedWorker()
    worker.last_uses.side_effect = TimeoutError
    with pytest.raises(Unavailable, match="supervisor"):
        await worker.resume()


@pytest.mark.parametrize("status", [429, 503])
async def test_busy_leader_is_not_treated_as_missing_snapshots(status: int) -> None:
    worker = RestartedWorker()
    worker.query_leader.side_effect = [ApiResponse(status)]
    with pytest.raises(Unavailable):
        await worker.resume()


async def test_previous_snapshot_is_used_only_on_manual_retry_if_task_directory_is_gone() -> None:
    worker = RestartedWorker()
    worker.state = replace(worker.state, fallback=worker.state.snapshots[0])
    assert "its previous snapshot. The displaced directory is kept" in await worker.resume()
    worker.last_uses.side_effect = lambda query: [None] * len(query.directories)
    assert "previous snapshot is not used" in await worker.resume()
    assert "its previous snapshot. The newer state is dropped" in await worker.resume(task_id=b"a manual retry..")
