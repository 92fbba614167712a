"""User and group lookups while the directory service hangs."""

from __future__ import annotations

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
        self.answers = threading.Event()
        self.questions = 0

    def getpwuid(self, uid: int) -> pwd.struct_passwd:
        if uid >= REMOTE:
            self.questions += 1
            self.answers.wait()
        return pwd.struct_passwd((f"user{uid}", "", uid, uid, "", "/", ""))


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    made = Server()
    monkeypatch.setattr(pwd, "getpwuid", made.getpwuid)
    monkeypatch.setattr(user_directory, "CACHE_TTL_S", 0.0)
    yield made
    made.answers.set()


async def test_only_new_users_of_a_server_that_hangs_are_refused(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    users = UserDirectory()
    server.answers.set()
    assert await users.user_name(REMOTE) == "user5000"
    server.answers.clear()
    with monkeypatch.context() as patch:
        patch.setattr(user_directory, "LOOKUP_TIMEOUT_S", 0.0)
        for _ in range(10):
            assert await users.user_name(REMOTE) == "user5000"
            with pytest.raises(UserDirectoryUnresponsive):
                await users.user_name(OTHER_REMOTE)
    assert await users.user_name(LOCAL) == "user1000"
    assert [problem.kind for problem in users.problems()] == ["user_directory"]
    server.answers.set()
    while users.problems():  # noqa: ASYNC110  # there is no event for this
        await asyncio.sleep(0.01)
    assert server.questions == 3, "a hung lookup must not be repeated"
    assert await users.user_name(OTHER_REMOTE) == "user5001"


async def test_known_users_are_served_while_no_thread_can_be_started(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    users = UserDirectory()
    assert await users.user_name(LOCAL) == "user1000"
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert await users.user_name(LOCAL) == "user1000"
    with pytest.raises(OSError, match="thread"):
        await users.user_name(LOCAL + 1)


def test_the_groups_of_a_user_are_those_that_python_finds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "_INITIAL_GROUPS_CAPACITY", 0)
    for account in pwd.getpwall()[:20]:
        assert linux.group_list(account.pw_name, account.pw_gid) == os.getgrouplist(account.pw_name, account.pw_gid)
