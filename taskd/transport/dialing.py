"""Dials other nodes. Each target is retried forever with backoff, and its addresses are tried with a short stagger.

A target is either an address from the settings or the ID of a node that was discovered or previously connected.
Unverified nodes are dialed rarely and rate-limited, because any machine on the LAN can announce addresses.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from random import Random

from taskd.transport.address_book import AddressBook
from taskd.transport.connection import Connection, MeshContext, monotonic
from taskd.transport.dial_errors import DIAL_ERROR_TTL_S, DialCause
from taskd.transport.resolver import NotResolved, Resolver
from taskd.transport.token_bucket import TokenBucket

DIAL_TIMEOUT_S = 3.0  # per IP address, after name resolution
DIAL_STAGGER_S = 0.1  # Delay before the next address of the same node is tried in parallel.
REDIAL_MIN_S = 0.05
# For this long after losing a peer, redial often: a restarted node is back within seconds, and may have to lead soon.
FAST_REDIAL_WINDOW_S = 10.0
FAST_REDIAL_MAX_S = 0.3
# Maximum backoff for a node that was never connected. It can be long, because a scheduler announces itself on startup
# and is then dialed immediately.
UNVERIFIED_REDIAL_MAX_S = 30.0
# Delay before redialing an address that resolved to this node itself. It may belong to another machine later.
SELF_REDIAL_S = 60.0
UNVERIFIED_PER_S = 10.0  # Attempts per second, shared by all nodes that were never connected.
UNVERIFIED_BURST = 100.0


class Dialer:
    """Manages a node's outbound connection attempts."""

    def __init__(self, mesh: MeshContext, address_book: AddressBook, redial_max_s: float, random: Random) -> None:
        self._mesh = mesh
        self._address_book = address_book
        self._redial_max_s = redial_max_s
        self._random = random
        self._resolver = Resolver()
        self._unverified_dial_budget = TokenBucket(UNVERIFIED_PER_S, UNVERIFIED_BURST, monotonic())
        self._self_addresses: set[int | str] = set()  # configured addresses that point to this node
        self._version_mismatches: set[str] = set()  # addresses where we just found a scheduler of another version
        self._tasks: dict[int | str, asyncio.Task[None]] = {}
        self.started_at: dict[int | str, float] = {}  # when each target was first dialed, monotonic
        self._wake_events: dict[int | str, asyncio.Event] = {}
        self._tried_events: dict[int | str, asyncio.Event] = {}  # set when the first attempt succeeds or fails

    async def stop(self) -> None:
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def start(self, target: int | str) -> None:
        """Keep dialing `target`, a node ID or an address, from now on. If it is in backoff, dial immediately."""
        if target in self._tasks:
            if self._mesh.connection_to(target) is None:
                self._wake_events[target].set()
            return
        self.started_at[target] = monotonic()
        self._wake_events[target] = asyncio.Event()
        self._tried_events[target] = asyncio.Event()
        task = self._tasks[target] = asyncio.get_running_loop().create_task(self._dial_forever(target))
        task.add_done_callback(lambda task: self._remove_target(target, task))

    async def wait_until_tried(self) -> None:
        """Wait until each current target has responded or failed once."""
        for tried in tuple(self._tried_events.values()):
            await tried.wait()

    def drop(self, target: int) -> None:
        task = self._tasks.get(target)
        if task is not None:
            task.cancel()
            self._remove_target(target, task)

    def _remove_target(self, target: int | str, task: asyncio.Task[None]) -> None:
        """Drop a target's state after its dial task ends, unless a newer task has replaced it."""
        if self._tasks.get(target) is task:
            del self._tasks[target], self._wake_events[target], self.started_at[target]
            self._tried_events.pop(target).set()

    async def _dial_forever(self, target: int | str) -> None:
        """Keep one target connected: dial, wait for the connection to close, and redial with exponential backoff.

        The target is a node ID or an address from the settings. Returns when a node has no known addresses left.
        """
        wait_s = 0.0
        disconnected_at = monotonic()
        wake = self._wake_events[target]
        tried = self._tried_events[target]
        while True:
            if wait_s:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s * self._random.uniform(0.7, 1.3)):
                        await wake.wait()
            wake.clear()
            now = monotonic()
            addresses = (target,) if isinstance(target, str) else self._address_book.addresses(target, now)
            if not addresses:
                return
            connection = self._mesh.connection_to(target)
            if connection is None and self._acquire_dial_permit(target, now):
                connection = await self.dial_any(addresses, target if isinstance(target, int) else None)
            tried.set()
            if connection is not None:
                await connection.closed
                wait_s = REDIAL_MIN_S
                disconnected_at = monotonic()
                if isinstance(target, int):
                    self._address_book.on_disconnected(target, disconnected_at)
            elif target in self._self_addresses:
                self._self_addresses.discard(target)
                wait_s = SELF_REDIAL_S
            else:
                if self._pop_version_mismatch(addresses):
                    disconnected_at = monotonic()
                wait_s = min(max(wait_s * 2, REDIAL_MIN_S), self._backoff_max_s(target, monotonic() - disconnected_at))

    def _acquire_dial_permit(self, target: int | str, now: float) -> bool:
        """Return whether to dial now. Unverified nodes share a rate limit, because anyone can announce a node."""
        if isinstance(target, str) or self._address_book.is_verified(target):
            return True
        return self._unverified_dial_budget.try_acquire(now)

    def _pop_version_mismatch(self, addresses: Sequence[str]) -> bool:
        """Clear any recorded protocol version mismatch for these addresses. Return whether to keep redialing quickly.

        That is True only if there was a mismatch and this node is a scheduler. Schedulers of different versions
        exchange their leadership status only in the rejection, and that status expires within seconds.
        """
        is_found = not self._version_mismatches.isdisjoint(addresses)
        self._version_mismatches.difference_update(addresses)
        return is_found and "scheduler" in self._mesh.node.roles

    def _backoff_max_s(self, target: int | str, disconnected_s: float) -> float:
        """Return the maximum backoff: short just after losing a peer, and long for a node that was never reached."""
        if disconnected_s < FAST_REDIAL_WINDOW_S:
            return min(FAST_REDIAL_MAX_S, self._redial_max_s)
        if isinstance(target, int) and not self._address_book.is_verified(target):
            return max(UNVERIFIED_REDIAL_MAX_S, self._redial_max_s)
        return self._redial_max_s

    async def dial_any(self, addresses: Sequence[str], expected_node_id: int | None) -> Connection | None:
        """Dial the addresses with a short stagger, and return the first connection to the expected node.

        If `expected_node_id` is None, any node of our cluster will do.
        """
        attempts: list[asyncio.Task[Connection | None]] = []
        try:
            for address in addresses:
                attempts.append(asyncio.get_running_loop().create_task(self._dial(address, expected_node_id)))
                done, _ = await asyncio.wait(attempts, timeout=DIAL_STAGGER_S, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    if (connection := attempt.result()) is not None:
                        return connection
            for next_done in asyncio.as_completed(attempts):
                if (connection := await next_done) is not None:
                    return connection
            return None
        finally:
            for attempt in attempts:
                attempt.cancel()
            await asyncio.gather(*attempts, return_exceptions=True)

    async def _connect(self, address: str) -> Connection | None:
        """Open a TCP connection. On failure, record the cause and return None."""
        try:
            host, port = split_address(address)
            for ip_address in await self._resolver.addresses(host):
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(DIAL_TIMEOUT_S):
                        loop = asyncio.get_running_loop()
                        _, connection = await loop.create_connection(self._mesh.new_connection, ip_address, port)
                        return connection
            cause, problem = DialCause.NO_RESPONSE, "is not responding"
        except NotResolved as error:
            cause, problem = DialCause.NO_ADDRESS, f"cannot be resolved ({error})"
        except ValueError, OverflowError:
            cause, problem = DialCause.NO_ADDRESS, "is not HOST:PORT"
        self._mesh.dial_errors.record(address, cause, problem, monotonic() + DIAL_ERROR_TTL_S)
        return None

    async def _dial(self, address: str, expected_node_id: int | None) -> Connection | None:
        """Connect to one address and complete TLS and the hello. Return None on failure or if it is the wrong node.

        An address that points to this node itself or to another protocol version is recorded, because it changes the
        backoff.
        """
        connection = await self._connect(address)
        if connection is None:
            return None
        connection.address = address
        self._mesh.track_half_open(connection)
        try:
            await connection.secure()
            await asyncio.wait({connection.closed, connection.hello_received}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if connection.peer is None:
                connection.close("another address connected first")
            raise
        if expected_node_id is None and connection.session is not None and connection.session.is_self:
            self._self_addresses.add(address)
        if connection.session is not None and connection.session.refusal is not None:
            self._version_mismatches.add(address)
        if connection.closed.done() or connection.peer is None:
            return None
        # The address may belong to another node of our cluster. Keep that connection, but continue looking for the
        # expected node.
        return connection if expected_node_id in (None, connection.peer.node_id) else None


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT or [IPv6]:PORT into host and port. Raises ValueError."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)
