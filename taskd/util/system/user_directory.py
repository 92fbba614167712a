"""Looks up users and groups for an event loop. The answers may come from a server, such as LDAP, that hangs.

An old answer is then used whatever its age. Access rarely depends on it: the kernel reports the groups of a caller.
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

KNOWN_FOR_S = 10.0  # An answer is used for this long, so that a connection usually needs no look-up.
ANSWERS_MAX = 4096
ANSWER_S_MAX = 5.0
LOOK_UPS_MAX = 32  # Each look-up has a thread, so that a local user is found while another look-up waits for a server.
HANGS = "the user directory service (for example LDAP) does not answer"

Found = TypeVar("Found")
_Question = tuple[Hashable, ...]  # a function and its arguments


class _Answer(NamedTuple):
    value: Any
    at: float  # monotonic


class _LookUp(NamedTuple):
    future: asyncio.Future[Any]
    overdue_at: float  # monotonic


class UserDirectory:
    """The users and groups of this machine. While look-ups hang or fail, the last answers stay in use.

    Each method returns within ANSWER_S_MAX. Without an earlier answer, it then raises DirectoryHangs, or OSError if
    the look-up fails.
    """

    def __init__(self) -> None:
        self._answers: dict[_Question, _Answer] = {}  # oldest first
        self._running: dict[_Question, _LookUp] = {}

    async def user_name(self, uid: int) -> str:
        """The name of a user, or the number if there is none: a container may have no list of users."""
        return "root" if uid == 0 else await self._look_up(_user_name, uid)

    async def has_user(self, name: str) -> bool:
        return await self._look_up(_has_user, name)

    async def group_id(self, name: str) -> int | None:
        """The id of a group, None if it does not exist."""
        return await self._look_up(group_id, name) if name else None

    async def groups_of(self, user: str, gid: int) -> list[int]:
        """The ids of the groups of a user, including `gid`."""
        return await self._look_up(linux.group_list, user, gid)

    def problems(self) -> list[Problem]:
        """The problem to report while a look-up is overdue."""
        if all(monotonic() < look_up.overdue_at for look_up in self._running.values()):
            return []
        text = f"{HANGS}, so users who have not used taskd here lately are refused"
        return [Problem("user_directory", text, "check that server, and try there: getent passwd; getent group")]

    async def _look_up(self, find: Callable[..., Found], *arguments: Hashable) -> Found:
        """Return `find(*arguments)`, from the cache if that answer is recent, and otherwise from a thread.

        Callers with the same question share one thread. If it hangs or fails, an older answer is used if there is one.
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
        """The answer of a look-up, or `fallback` if it is overdue or fails. Without a fallback, its error is raised."""
        # Once one look-up is overdue, a caller with an earlier answer does not wait for another.
        uses_fallback = fallback is not None and self.problems()
        wait_s = 0.0 if uses_fallback else look_up.overdue_at - monotonic()
        await asyncio.wait([look_up.future], timeout=max(0.0, wait_s))
        if not look_up.future.done():
            return fallback
        if fallback is not None and look_up.future.exception() is not None:
            return fallback
        return _Answer(look_up.future.result(), monotonic())

    def _start(self, question: _Question, call: Callable[[], object]) -> None:
        """Start a look-up in its own thread. Its answer is cached when it arrives, even if no caller waits any more."""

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
    """The id of a group, None if it does not exist. Blocks while the directory hangs."""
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
