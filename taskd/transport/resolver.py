"""Looks up the addresses of host names. A name server can be slow or silent, so this has a time limit of its own."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket

from taskd.util.system.own_thread import in_own_thread

# A look-up can take 30 s: the C library asks up to three name servers twice, and waits 5 s for each.
WAIT_S = 3.0
KEPT_S = 120.0  # Time for which an answer that came too late is kept for the next caller.


class NotResolved(Exception):
    """A name has no address at the moment. The argument is the reason."""


class Resolver:
    """A look-up cannot be interrupted. So one that is slow continues, and a later call for the name gets its result."""

    def __init__(self) -> None:
        self._lookups: dict[str, asyncio.Future[list[str]]] = {}

    async def addresses(self, host: str) -> list[str]:
        """The IP addresses of a host, in the order in which to try them. Raises NotResolved, after WAIT_S at most."""
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(host)
            return [host]
        lookup = self._lookups.get(host) or self._start(host)
        await asyncio.wait([lookup], timeout=WAIT_S)
        if not lookup.done():
            raise NotResolved(f"no name server has answered within {WAIT_S:g} s")
        self._forget(host, lookup)
        try:
            return lookup.result()
        except (OSError, ValueError) as error:
            raise NotResolved(getattr(error, "strerror", None) or str(error)) from None

    def _start(self, host: str) -> asyncio.Future[list[str]]:
        """Start a look-up in a thread. Its result is kept for KEPT_S, in case the caller has stopped waiting."""
        lookup = self._lookups[host] = asyncio.wrap_future(in_own_thread(lambda: _look_up(host)))
        lookup.add_done_callback(lambda _: lookup.get_loop().call_later(KEPT_S, self._forget, host, lookup))
        lookup.add_done_callback(asyncio.Future.exception)  # A failure that no caller takes is not logged as an error.
        return lookup

    def _forget(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        if self._lookups.get(host) is lookup:
            del self._lookups[host]


def _look_up(host: str) -> list[str]:
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    # This form has the interface of a link-local IPv6 address: fe80::1%eth0.
    return [socket.getnameinfo(address, socket.NI_NUMERICHOST)[0] for *_, address in found]
