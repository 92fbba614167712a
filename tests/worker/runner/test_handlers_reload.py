"""The result of a reload does not depend on the order in which handler processes become ready."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import pytest

from taskd.client.handler.declaration import LoadFailure
from taskd.protocol.messages import HandlerInfo
from taskd.worker.runner.handlers.messages import Ready, Setup
from taskd.worker.runner.handlers.process_manager import ProcessManager

SETUP = Setup(("app",), (), (), calls_max=0, memory_bytes_max=0, start_share_max=1.0)
GOOD = Ready((HandlerInfo("send", b"{}"),), (), pid=1)
EMPTY = Ready((), (), pid=1)
BROKEN = Ready((), (LoadFailure("app", "SyntaxError"),), pid=1, has_failed_steps=True)


class ScriptedChild:
    """A fake handler process that the test marks as ready."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.started_at = time.monotonic()
        self.page = SimpleNamespace(step="")
        self.is_ready = self.is_retiring = self.has_started_successfully = self.has_requested_recycling = False

    @property
    def can_accept_calls(self) -> bool:
        return self.is_ready and not self.is_retiring

    def request_exit(self) -> None:
        self.is_retiring = True


def make_ready(manager: ProcessManager, child: Any, ready: Ready) -> None:
    child.is_ready = True
    manager.on_ready(child, ready)


async def reload(manager: ProcessManager, ready: Ready) -> bool:
    reloading = asyncio.create_task(manager.reload(SETUP, 60.0))
    await asyncio.sleep(0)
    make_ready(manager, manager.children[-1], ready)
    return await reloading


async def manager_with_starting_process() -> tuple[ProcessManager, Any, Any]:
    """Return a manager, its ready process, and a process that is still importing modules."""
    start_child: Any = ScriptedChild
    manager = ProcessManager(start_child, SETUP, count=2, on_crash_loop=lambda error: None)
    assert await reload(manager, GOOD)
    running, starting = manager.children
    return manager, running, starting


@pytest.mark.parametrize("found", [EMPTY, BROKEN], ids=["empty", "broken"])
@pytest.mark.parametrize("older", [GOOD, EMPTY, BROKEN], ids=["good", "empty", "broken"])
async def test_error_of_failed_code_reload_is_not_overwritten_by_older_handler_process(
    found: Ready, older: Ready
) -> None:
    manager, running, starting = await manager_with_starting_process()
    assert not await reload(manager, found)
    reasons = manager.broken_code
    running.request_exit()
    make_ready(manager, starting, older)
    assert manager.broken_code == reasons


@pytest.mark.parametrize("found", [EMPTY, BROKEN], ids=["empty", "broken"])
async def test_error_of_failed_code_reload_is_unchanged_when_new_process_loads_same_code(found: Ready) -> None:
    manager, _, _ = await manager_with_starting_process()
    assert not await reload(manager, found)
    reasons = manager.broken_code
    manager.keep_at_least(3)
    make_ready(manager, manager.children[-1], found)
    assert manager.children[-1].is_retiring
    assert manager.broken_code == reasons
