"""Connects to other nodes. Each target is retried for ever with backoff, and its addresses are tried a moment apart.

A target is an address from the settings, or the id of a node that discovery found or that was connected before. Nodes
that were never connected are dialled rarely and rate-limited, because any machine on the LAN can announce addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from random import Random

from taskd.transport.address_book import AddressBook
from taskd.transport.connection import Connection, MeshContext, monotonic
from taskd.transport.dial_errors import REMEMBERED_S, DialCause
from taskd.transport.resolver import NotResolved, Resolver
from taskd.transport.token_bucket import TokenBucket

DIAL_TIMEOUT_S = 3.0  # for one IP address, after the look-up of its name
DIAL_STAGGER_S = 0.1  # Delay before the next address of the same node is tried in parallel.
REDIAL_MIN_S = 0.05
# For this long after losing a peer, redial often: a restarted node is back within seconds, and may have to lead soon.
REDIAL_OFTEN_S = 10.0
REDIAL_OFTEN_MAX_S = 0.3
# Longest pause between attempts for a node that was never connected. It can be long, because a scheduler that starts
# announces itself and is then dialled at once.
UNMET_REDIAL_MAX_S = 30.0
# Pause before redialling an address that led to this node itself. It may belong to another machine later.
ITSELF_REDIAL_S = 60.0
UNMET_PER_S = 10.0  # Attempts per second, for all nodes together that were never connected.
UNMET_BURST = 100.0


class Dialer:
    """All attempts of one node to connect."""

    def __init__(self, mesh: MeshContext, address_book: AddressBook, redial_max_s: float, random: Random) -> None:
        self._mesh = mesh
        self._address_book = address_book
        self._redial_max_s = redial_max_s
        self._random = random
        self._resolver = Resolver()
        self._unmet_dial_budget = TokenBucket(UNMET_PER_S, UNMET_BURST, monotonic())
        self._own_addresses: set[int | str] = set()  # addresses from the settings that lead to ourselves
        self._other_versions: set[str] = set()  # addresses that have just led to a scheduler of another version
        self._tasks: dict[int | str, asyncio.Task[None]] = {}
        self.started_at: dict[int | str, float] = {}  # when each target was first dialled, monotonic
        self._wake_events: dict[int | str, asyncio.Event] = {}
        self._tried_events: dict[int | str, asyncio.Event] = {}  # set when the first attempt has ended, in any way

    async def stop(self) -> None:
        """Stop connecting."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def start(self, target: int | str) -> None:
        """Keep dialling this target from now on. If it is waiting for its next attempt, dial at once."""
        if target in self._tasks:
            if self._mesh.connection_to(target) is None:
                self._wake_events[target].set()
            return
        self.started_at[target] = monotonic()
        self._wake_events[target] = asyncio.Event()
        self._tried_events[target] = asyncio.Event()
        task = self._tasks[target] = asyncio.get_running_loop().create_task(self._dial_for_ever(target))
        task.add_done_callback(lambda task: self._forget(target, task))

    async def wait_until_tried(self) -> None:
        """Wait until each present target has answered or failed once."""
        for tried in tuple(self._tried_events.values()):
            await tried.wait()

    def drop(self, target: int) -> None:
        """Stop connecting to this target."""
        task = self._tasks.get(target)
        if task is not None:
            task.cancel()
            self._forget(target, task)

    def _forget(self, target: int | str, task: asyncio.Task[None]) -> None:
        """Drop the state of a target whose dialling task has ended, unless a newer task has taken its place."""
        if self._tasks.get(target) is task:
            del self._tasks[target], self._wake_events[target], self.started_at[target]
            self._tried_events.pop(target).set()

    async def _dial_for_ever(self, target: int | str) -> None:
        """Keep one target connected: dial, wait until the connection ends, and redial with exponential backoff.

        The target is a node id, or an address from the settings. Returns when a node has no known address left.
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
            if connection is None and self._take_turn(target, now):
                connection = await self.dial_any(addresses, target if isinstance(target, int) else None)
            tried.set()
            if connection is not None:
                await connection.ended
                wait_s = REDIAL_MIN_S
                disconnected_at = monotonic()
                if isinstance(target, int):
                    self._address_book.on_disconnected(target, disconnected_at)
            elif target in self._own_addresses:
                self._own_addresses.discard(target)
                wait_s = ITSELF_REDIAL_S
            else:
                if self._has_met_other_version(addresses):
                    disconnected_at = monotonic()
                wait_s = min(max(wait_s * 2, REDIAL_MIN_S), self._wait_max_s(target, monotonic() - disconnected_at))

    def _take_turn(self, target: int | str, now: float) -> bool:
        """Whether to dial now. Nodes that were only announced share a rate limit, because anybody can announce."""
        if isinstance(target, str) or self._address_book.is_met(target):
            return True
        return self._unmet_dial_budget.take(now)

    def _has_met_other_version(self, addresses: Sequence[str]) -> bool:
        """Whether the last attempt led to a scheduler of another version, which a scheduler then has to redial often.

        Both sides learn from each refusal whether the other side leads, and that answer expires within seconds.
        """
        is_found = not self._other_versions.isdisjoint(addresses)
        self._other_versions.difference_update(addresses)
        return is_found and "scheduler" in self._mesh.node.roles

    def _wait_max_s(self, target: int | str, disconnected_s: float) -> float:
        """The cap on the backoff: short just after losing a peer, and long for a node that was never reached."""
        if disconnected_s < REDIAL_OFTEN_S:
            return min(REDIAL_OFTEN_MAX_S, self._redial_max_s)
        if isinstance(target, int) and not self._address_book.is_met(target):
            return max(UNMET_REDIAL_MAX_S, self._redial_max_s)
        return self._redial_max_s

    async def dial_any(self, addresses: Sequence[str], wanted: int | None) -> Connection | None:
        """Try the addresses a moment apart. Return the first connection to a node of our cluster that has the id
        `wanted` (None: any id)."""
        attempts: list[asyncio.Task[Connection | None]] = []
        try:
            for address in addresses:
                attempts.append(asyncio.get_running_loop().create_task(self._dial(address, wanted)))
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
        """Open a TCP connection. If that fails, note the cause."""
        try:
            host, port = split_address(address)
            for ip_address in await self._resolver.addresses(host):
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(DIAL_TIMEOUT_S):
                        loop = asyncio.get_running_loop()
                        _, connection = await loop.create_connection(self._mesh.new_connection, ip_address, port)
                        return connection
            cause, problem = DialCause.NO_ANSWER, "does not answer"
        except NotResolved as error:
            cause, problem = DialCause.NO_ADDRESS, f"cannot be resolved ({error})"
        except (ValueError, OverflowError):
            cause, problem = DialCause.NO_ADDRESS, "is not HOST:PORT"
        self._mesh.dial_errors.record(address, cause, problem, monotonic() + REMEMBERED_S)
        return None

    async def _dial(self, address: str, wanted: int | None) -> Connection | None:
        """Connect to one address, and complete TLS and the hello. Returns None if that fails or finds another node.

        An address that leads to this node itself or to another protocol version is noted, because it changes the
        backoff.
        """
        connection = await self._connect(address)
        if connection is None:
            return None
        connection.address = address
        self._mesh.track_half_open(connection)
        try:
            await connection.secure()
            await asyncio.wait({connection.ended, connection.greeted}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if connection.peer is None:
                connection.close("another address was quicker")
            raise
        if wanted is None and connection.session is not None and connection.session.is_itself:
            self._own_addresses.add(address)
        if connection.session is not None and connection.session.refusal is not None:
            self._other_versions.add(address)
        if connection.ended.done() or connection.peer is None:
            return None
        # The address may belong to another node of our cluster. Keep that connection, and continue to look for the
        # wanted node.
        return connection if wanted in (None, connection.peer.node_id) else None


def split_address(address: str) -> tuple[str, int]:
    """The parts of HOST:PORT or [IPv6]:PORT. Raises ValueError."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)
