"""What a task with `resume` continues from after a power cut, or when a part of the cluster does not answer."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from taskd.api.service import ApiResponse
from taskd.core.tasks.spec import TaskSpec
from taskd.daemon.worker.checkpoint import ResumePlanner
from taskd.errors import DiskFull, NotFound, TaskdError, Unavailable
from taskd.files.directory_query import LastUse
from taskd.schema.tasks import Checkpoint, CopyView, UsedDirectoryView

COPIED_UTC = 1000.0


class RestartedWorker:
    """Its machine lost power a second after the last copy of a task. The task's directory is still there."""

    def __init__(self) -> None:
        copy = CopyView("index", ("pack",), 1, COPIED_UTC, final=False)
        state = Checkpoint("chain", [copy], [UsedDirectoryView("fence", COPIED_UTC, lost=True)])
        self.ask_leader = AsyncMock(return_value=ApiResponse(body=msgspec.json.encode(state)))
        self.last_uses = AsyncMock(return_value=[LastUse(COPIED_UTC + 1, is_before_boot=True)])
        self.open_archive = AsyncMock(side_effect=lambda *_, **__: os.open(os.devnull, os.O_RDONLY))

    async def resume(self) -> str:
        """Plan the next attempt, and return the sentence that the user sees."""
        archives: Any = SimpleNamespace(open=self.open_archive)
        supervisor: Any = SimpleNamespace(last_uses=self.last_uses)
        planner = ResumePlanner(archives, supervisor, lambda *_: None)
        plan, descriptors = await planner.plan(bytes(16), TaskSpec("command"), self.ask_leader)
        for descriptor in descriptors:
            os.close(descriptor)
        return plan.text


async def test_a_recent_copy_replaces_a_directory_that_may_be_damaged() -> None:
    assert "continues from the copy" in await RestartedWorker().resume()


@pytest.mark.parametrize("error", [NotFound("no scheduler has it"), DiskFull("the cache is too small")])
async def test_the_directory_is_used_if_the_copy_cannot_be_fetched(error: TaskdError) -> None:
    worker = RestartedWorker()
    worker.open_archive.side_effect = error
    assert "continues in the directory" in await worker.resume()


async def test_a_silent_supervisor_does_not_mean_that_the_directory_is_gone() -> None:
    worker = RestartedWorker()
    worker.last_uses.side_effect = TimeoutError
    with pytest.raises(Unavailable, match="supervisor"):
        await worker.resume()


@pytest.mark.parametrize("status", [429, 503])
async def test_a_busy_leader_does_not_mean_that_the_copies_are_gone(status: int) -> None:
    worker = RestartedWorker()
    worker.ask_leader.return_value = ApiResponse(status)
    with pytest.raises(Unavailable):
        await worker.resume()
