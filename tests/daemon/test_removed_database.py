"""A standby whose database was deleted exits only after the leader has all its commits."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from taskd.daemon import removed_database
from taskd.daemon.removed_database import DatabaseRemovalCheck


async def test_standby_waits_until_leader_has_merged_its_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removed_database, "CHECK_S", 0.0)
    scheduler = SimpleNamespace(is_in_sync=False)
    checks = 0

    def is_removed() -> bool:
        nonlocal checks
        checks += 1
        scheduler.is_in_sync = checks >= 10
        return True

    checks_at_exit = asyncio.Queue[int]()
    store: Any = SimpleNamespace(path="taskd.db", is_removed=is_removed)
    shell: Any = SimpleNamespace(node=SimpleNamespace(scheduler=scheduler), is_leader=False, leader=7)
    shell.store_lost = lambda reason: checks_at_exit.put_nowait(checks)
    checking = asyncio.create_task(DatabaseRemovalCheck(store, shell).run())
    try:
        assert await checks_at_exit.get() == 10
    finally:
        checking.cancel()
