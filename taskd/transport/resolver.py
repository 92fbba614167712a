"""Resolves host names with a timeout, because a name server can be slow or unresponsive."""

import asyncio
import contextlib
import ipaddress
import socket

from taskd.util.system.dedicated_thread import run_in_new_thread

# A lookup can take 30 s: the C library queries up to three name servers twice, and waits 5 s for each.
LOOKUP_TIMEOUT_S = 3.0
LATE_RESULT_TTL_S = 120.0  # How long a result that arrived after the timeout is kept for the next caller.


class NotResolved(Exception):
    """A name cannot currently be resolved. The argument is the reason."""


class Resolver:
    """Resolves host names. Lookups cannot be cancelled, so a slow one continues and a later call gets its result."""

    def __init__(self) -> None:
        self._lookups: dict[str, asyncio.Future[list[str]]] = {}

    async def addresses(self, host: str) -> list[str]:
        """Return a host's IP addresses in the order to try them. Raises NotResolved on failure or timeout."""
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(host)
            return [host]
        lookup = self._lookups.get(host) or self._start_lookup(host)
        await asyncio.wait([lookup], timeout=LOOKUP_TIMEOUT_S)
        if not lookup.done():
            raise NotResolved(f"no name server responded within {LOOKUP_TIMEOUT_S:g} s")
        self._discard_lookup(host, lookup)
        try:
            return lookup.result()
        except (OSError, ValueError) as error:
            raise NotResolved(getattr(error, "strerror", None) or str(error)) from None

    def _start_lookup(self, host: str) -> asyncio.Future[list[str]]:
        """Start a lookup in a thread. Its result is kept for a while in case the caller has stopped waiting."""
        lookup = self._lookups[host] = asyncio.wrap_future(run_in_new_thread(lambda: _resolve_blocking(host)))
        lookup.add_done_callback(
            lambda _: lookup.get_loop().call_later(LATE_RESULT_TTL_S, self._discard_lookup, host, lookup)
        )
        lookup.add_done_callback(asyncio.Future.exception)  # Avoid logging an unretrieved exception.
        return lookup

    def _discard_lookup(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        if self._lookups.get(host) is lookup:
            del self._lookups[host]


def _resolve_blocking(host: str) -> list[str]:
    results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    # This form includes the interface of a link-local IPv6 address: fe80::1%eth0.
    return [socket.getnameinfo(address, socket.NI_NUMERICHOST)[0] for *_, address in results]
