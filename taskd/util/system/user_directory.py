"""Async user and group lookups that tolerate a hung directory service such as LDAP.

During a hang, cached results of any age are used. Access control rarely depends on them, because the kernel reports a
caller's groups.
"""

from __future__ import annotations

import asyncio
import grp
import pwd
from collections.abc import Callable, Hashable
from time import monotonic
from typing import Any, NamedTuple, TypeVar

from taskd.errors import DirectoryHangs
from taskd.util.formats.problem import Problem
from taskd.util.system import linux
from taskd.util.system.own_thread import in_own_thread

KNOWN_FOR_S = 10.0  # Long enough that most connections need no lookup.
ANSWERS_MAX = 4096
ANSWER_S_MAX = 5.0
LOOK_UPS_MAX = 32  # Each lookup gets a thread, so that local users resolve while another lookup waits for a server.
HANGS = "the user directory service (for example LDAP) is not responding"

Found = TypeVar("Found")
_Question = tuple[Hashable, ...]  # a function and its arguments


class _Answer(NamedTuple):
    value: Any
    at: float  # monotonic


class _LookUp(NamedTuple):
    future: asyncio.Future[Any]
    overdue_at: float  # monotonic


class UserDirectory:
    """Cached lookups of this machine's users and groups. Serves stale results while lookups hang or fail.

    Every method returns within LOOKUP_TIMEOUT_S. With no cached result, it raises DirectoryHangs on timeout, or OSError
    if the lookup fails.
    """

    def __init__(self) -> None:
        self._answers: dict[_Question, _Answer] = {}  # oldest first
        self._running: dict[_Question, _LookUp] = {}

    async def user_name(self, uid: int) -> str:
        """Return a user's name, or the UID as a string if it has none, as can happen in a container."""
        return "root" if uid == 0 else await self._look_up(_user_name, uid)

    async def has_user(self, name: str) -> bool:
        return await self._look_up(_has_user, name)

    async def group_id(self, name: str) -> int | None:
        """Return a group's ID, or None if the group does not exist."""
        return await self._look_up(group_id, name) if name else None

    async def groups_of(self, user: str, gid: int) -> list[int]:
        """Return a user's group IDs, including `gid`."""
        return await self._look_up(linux.group_list, user, gid)

    def problems(self) -> list[Problem]:
        """Report a problem while any lookup is past its deadline."""
        if all(monotonic() < look_up.overdue_at for look_up in self._running.values()):
            return []
        text = f"{HANGS}, so users who have not used taskd here recently are rejected"
        return [Problem("user_directory", text, "check that server, and try there: getent passwd; getent group")]

    async def _look_up(self, find: Callable[..., Found], *arguments: Hashable) -> Found:
        """Return `find(*arguments)` from the cache if it is fresh, or else by calling it in a thread.

        Concurrent identical queries share one thread. If the lookup hangs or fails, fall back to a stale result, if
        any.
        """
        question = (find, *arguments)
        answer = self._answers.get(question)
        if answer is None or monotonic() >= answer.at + KNOWN_FOR_S:
            if question not in self._running and len(self._running) < LOOK_UPS_MAX:
                self._start(question, lambda: find(*arguments))
            if (look_up := self._running.get(question)) is not None:
                answer = await self._wait_for_answer(look_up, fallback=answer)
        if answer is None:
            raise DirectoryHangs(f"on this machine, {HANGS}", advice="try again later")
        value: Found = answer.value
        return value

    async def _wait_for_answer(self, look_up: _LookUp, fallback: _Answer | None) -> _Answer | None:
        """Return the lookup's result, or `fallback` if it times out or fails. Errors propagate if there is no
        fallback.
        """
        # Once any lookup has timed out, callers with a stale result do not wait.
        uses_fallback = fallback is not None and self.problems()
        wait_s = 0.0 if uses_fallback else look_up.overdue_at - monotonic()
        await asyncio.wait([look_up.future], timeout=max(0.0, wait_s))
        if not look_up.future.done():
            return fallback
        if fallback is not None and look_up.future.exception() is not None:
            return fallback
        return _Answer(look_up.future.result(), monotonic())

    def _start(self, question: _Question, call: Callable[[], object]) -> None:
        """Start a lookup in a new thread. The result is cached even if no caller is still waiting."""

        def on_done(future: asyncio.Future[Any]) -> None:
            del self._running[question]
            if future.exception() is None:
                self._answers.pop(question, None)
                self._answers[question] = _Answer(future.result(), monotonic())
                if len(self._answers) > ANSWERS_MAX:
                    del self._answers[next(iter(self._answers))]

        future = asyncio.wrap_future(in_own_thread(call))
        self._running[question] = _LookUp(future, monotonic() + ANSWER_S_MAX)
        future.add_done_callback(on_done)


def group_id(name: str) -> int | None:
    """Return a group's ID, or None if the group does not exist. Blocks if the directory service hangs."""
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return None


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _has_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True
