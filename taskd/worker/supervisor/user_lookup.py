"""Looks up the users who submitted tasks.

A helper process does the lookup, because an unresponsive directory server would block the supervisor.
"""

import os
import time
from collections.abc import Callable

import msgspec

from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.users import TaskIdentity, check_submitter

LOOKUP_S_MAX = 5.0
CACHE_TTL_S = 60.0
# Short, because an administrator may be adding the user to the group right now.
REJECTION_CACHE_TTL_S = 5.0

OnFound = Callable[[TaskIdentity | str | OSError], None]

_decoder: msgspec.msgpack.Decoder[TaskIdentity | str] = msgspec.msgpack.Decoder(TaskIdentity | str)


class UserLookup:
    """Looks up and caches the members of `group`, whose tasks may run as their submitters."""

    def __init__(self, children: ChildProcesses, group: str) -> None:
        self._children = children
        self._group = group
        self._cache: dict[str, tuple[TaskIdentity | str, float]] = {}  # (result, expiry time) by user name
        self._waiting_callbacks: dict[str, list[OnFound]] = {}

    def find(self, name: str, on_found: OnFound) -> None:
        """Call `on_found` with the user, or with the reason tasks cannot run as them. Synchronous on a cache hit."""
        now = time.monotonic()
        self._cache = {user_name: cached for user_name, cached in self._cache.items() if cached[1] > now}
        if name in self._cache:
            on_found(self._cache[name][0])
        elif name in self._waiting_callbacks:
            self._waiting_callbacks[name].append(on_found)
        else:
            self._waiting_callbacks[name] = [on_found]
            self._start_lookup(name)

    def _start_lookup(self, name: str) -> None:
        """Look up the user in a helper process, which writes the result to a pipe."""
        try:
            read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        except OSError as error:
            self._fail(name, error)
            return

        def on_done() -> None:
            with open(read_fd, "rb") as pipe:
                result = pipe.read()
            timeout_reason = f"this machine did not find the user within {LOOKUP_S_MAX:g} s"
            self._on_result(name, _decoder.decode(result) if result else timeout_reason)

        try:
            self._children.run_helper(
                lambda: _write_result(write_fd, name, self._group), LOOKUP_S_MAX, on_done, (write_fd,)
            )
        except OSError as error:
            os.close(read_fd)
            self._fail(name, error)
        finally:
            os.close(write_fd)

    def _fail(self, name: str, error: OSError) -> None:
        """Report that the lookup could not be started. The error is not about the user, so it is not cached."""
        for on_found in self._waiting_callbacks.pop(name):
            on_found(error)

    def _on_result(self, name: str, result: TaskIdentity | str) -> None:
        """Cache the user or the rejection reason, and pass it to all callers waiting for this name."""
        ttl_s = CACHE_TTL_S if isinstance(result, TaskIdentity) else REJECTION_CACHE_TTL_S
        self._cache[name] = result, time.monotonic() + ttl_s
        for on_found in self._waiting_callbacks.pop(name):
            on_found(result)


def _write_result(pipe: int, name: str, group: str) -> None:
    """Look up the user and write the result to the pipe. Runs in the helper process."""
    result: TaskIdentity | str
    try:
        result = check_submitter(name, group)
    except (ValueError, KeyError, OSError) as error:
        result = str(error)
    os.write(pipe, msgspec.msgpack.encode(result))
