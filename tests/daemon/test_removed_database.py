"""A standby whose database was deleted exits only after the leader has all its commits."""

from types import SimpleNamespace

from taskd.daemon.removed_database import LEADER_CHECKS, DatabaseRemovalCheck


async def test_standby_waits_until_leader_has_merged_its_commits() -> None:
    scheduler = SimpleNamespace(is_in_sync=False)
    exits = []
    store = SimpleNamespace(path="taskd.db", is_removed=lambda: True)
    shell = SimpleNamespace(node=SimpleNamespace(scheduler=scheduler), is_leader=False, store_lost=exits.append)
    check = DatabaseRemovalCheck(store, shell)
    for _ in range(2 * LEADER_CHECKS):
        await check.run_once()
    assert exits == []
    scheduler.is_in_sync = True
    await check.run_once()
    assert len(exits) == 1
