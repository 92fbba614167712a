"""User and group lookups while the directory service hangs."""

import asyncio
import os
import pwd
import threading
from collections.abc import Iterator

import pytest

from taskd.errors import UserDirectoryUnresponsive
from taskd.util.system import linux, user_directory
from taskd.util.system.user_directory import UserDirectory

LOCAL, REMOTE, OTHER_REMOTE = 1000, 5000, 5001


class Server:
    """A fake directory service. Lookups of UIDs from REMOTE up block until `unblocked` is set."""

    def __init__(self) -> None:
        self.unblocked = threading.Event()
        self.query_count = 0

    def getpwuid(self, uid: int) -> pwd.struct_passwd:
        if uid >= REMOTE:
            self.query_count += 1
            self.unblocked.wait()
        return pwd.struct_passwd((f"user{uid}", "", uid, uid, "", "/", ""))


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    fake = Server()
    monkeypatch.setattr(pwd, "getpwuid", fake.getpwuid)
    monkeypatch.setattr(user_directory, "CACHE_TTL_S", 0.0)
    yield fake
    fake.unblocked.set()


async def test_hung_directory_service_fails_lookups_only_for_uncached_network_users(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    users = UserDirectory()
    server.unblocked.set()
    assert await users.user_name(REMOTE) == "user5000"
    server.unblocked.clear()
    with monkeypatch.context() as patch:
        patch.setattr(user_directory, "LOOKUP_TIMEOUT_S", 0.0)
        for _ in range(10):
            assert await users.user_name(REMOTE) == "user5000"
            with pytest.raises(UserDirectoryUnresponsive):
                await users.user_name(OTHER_REMOTE)
    assert await users.user_name(LOCAL) == "user1000"
    assert [problem.kind for problem in users.problems()] == ["user_directory"]
    server.unblocked.set()
    while users.problems():  # noqa: ASYNC110  # there is no event for this
        await asyncio.sleep(0.01)
    assert server.query_count == 3, "a hung lookup must not be repeated"
    assert await users.user_name(OTHER_REMOTE) == "user5001"


async def test_cached_user_names_resolve_when_no_lookup_thread_can_start(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    users = UserDirectory()
    assert await users.user_name(LOCAL) == "user1000"
    monkeypatch.setattr(threading.Thread, "start", fail_to_start)
    assert await users.user_name(LOCAL) == "user1000"
    with pytest.raises(OSError, match="thread"):
        await users.user_name(LOCAL + 1)


def test_group_list_matches_os_getgrouplist(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "_INITIAL_GROUPS_CAPACITY", 0)
    for account in pwd.getpwall()[:20]:
        assert linux.group_list(account.pw_name, account.pw_gid) == os.getgrouplist(account.pw_name, account.pw_gid)
