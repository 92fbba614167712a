"""Async user and group lookups that tolerate a hung directory service such as LDAP.

During a hang, cached results of any age are used. Access control rarely depends on them, because the kernel reports a
caller's groups.
"""

import asyncio
import grp
import pwd
from collections.abc import Callable, Hashable
from time import monotonic
from typing import Any, NamedTuple

from taskd.errors import UserDirectoryUnresponsive
from taskd.util.formats.problem import Problem
from taskd.util.system import linux
from taskd.util.system.dedicated_thread import run_in_new_thread

CACHE_TTL_S = 10.0  # Long enough that most connections need no lookup.
CACHE_ENTRIES_MAX = 4096
LOOKUP_TIMEOUT_S = 5.0
# Each lookup gets a thread, so that local users resolve while another lookup waits for a server.
CONCURRENT_LOOKUPS_MAX = 32
UNRESPONSIVE_MESSAGE = "the user directory service (for example LDAP) is not responding"

_Query = tuple[Hashable, ...]  # a function and its arguments


class _CachedLookup(NamedTuple):
    value: Any
    fetched_at: float  # monotonic


class _PendingLookup(NamedTuple):
    future: asyncio.Future[Any]
    deadline: float  # monotonic


class UserDirectory:
    """Cached lookups of this machine's users and groups. Serves stale results while lookups hang or fail.

    Every method returns within LOOKUP_TIMEOUT_S. With no cached result, it raises UserDirectoryUnresponsive on timeout,
    or OSError if the lookup fails.
    """

    def __init__(self) -> None:
        self._cache: dict[_Query, _CachedLookup] = {}  # oldest first
        self._pending: dict[_Query, _PendingLookup] = {}

    async def user_name(self, uid: int) -> str:
        """Return a user's name, or the UID as a string if it has none, as can happen in a container."""
        return "root" if uid == 0 else await self._cached_lookup(_user_name, uid)

    async def has_user(self, name: str) -> bool:
        return await self._cached_lookup(_has_user, name)

    async def group_id(self, name: str) -> int | None:
        """Return a group's ID, or None if the group does not exist."""
        return await self._cached_lookup(group_id, name) if name else None

    async def user_group_ids(self, user: str, gid: int) -> list[int]:
        """Return a user's group IDs, including `gid`."""
        return await self._cached_lookup(linux.group_list, user, gid)

    def problems(self) -> list[Problem]:
        """Report a problem while any lookup is past its deadline."""
        if all(monotonic() < lookup.deadline for lookup in self._pending.values()):
            return []
        text = f"{UNRESPONSIVE_MESSAGE}, so users who have not used taskd here recently are rejected"
        return [Problem("user_directory", text, "check that server, and try there: getent passwd; getent group")]

    async def _cached_lookup[Value](self, find: Callable[..., Value], *arguments: Hashable) -> Value:
        """Return `find(*arguments)` from the cache if it is fresh, or else by calling it in a thread.

        Concurrent identical queries share one thread. If the lookup hangs or fails, fall back to a stale result, if
        any.
        """
        query = (find, *arguments)
        cached = self._cache.get(query)
        if cached is None or monotonic() >= cached.fetched_at + CACHE_TTL_S:
            if query not in self._pending and len(self._pending) < CONCURRENT_LOOKUPS_MAX:
                self._start_lookup(query, lambda: find(*arguments))
            if (lookup := self._pending.get(query)) is not None:
                cached = await self._wait_for_lookup(lookup, fallback=cached)
        if cached is None:
            raise UserDirectoryUnresponsive(f"on this machine, {UNRESPONSIVE_MESSAGE}", advice="try again later")
        value: Value = cached.value
        return value

    async def _wait_for_lookup(self, lookup: _PendingLookup, fallback: _CachedLookup | None) -> _CachedLookup | None:
        """Return the lookup's result, or `fallback` if it times out or fails. Errors propagate if there is no
        fallback.
        """
        # Once any lookup has timed out, callers with a stale result do not wait.
        uses_fallback = fallback is not None and self.problems()
        wait_s = 0.0 if uses_fallback else lookup.deadline - monotonic()
        await asyncio.wait([lookup.future], timeout=max(0.0, wait_s))
        if not lookup.future.done():
            return fallback
        if fallback is not None and lookup.future.exception() is not None:
            return fallback
        return _CachedLookup(lookup.future.result(), monotonic())

    def _start_lookup(self, query: _Query, call: Callable[[], object]) -> None:
        """Start a lookup in a new thread. The result is cached even if no caller is still waiting."""

        def on_done(future: asyncio.Future[Any]) -> None:
            del self._pending[query]
            if future.exception() is None:
                self._cache.pop(query, None)
                self._cache[query] = _CachedLookup(future.result(), monotonic())
                if len(self._cache) > CACHE_ENTRIES_MAX:
                    del self._cache[next(iter(self._cache))]

        future = asyncio.wrap_future(run_in_new_thread(call))
        self._pending[query] = _PendingLookup(future, monotonic() + LOOKUP_TIMEOUT_S)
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
