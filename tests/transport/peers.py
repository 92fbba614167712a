"""Loopback nodes for mesh tests, with real sockets, real TLS and recorded events."""

import asyncio
import secrets
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

from taskd.core.events import KeysChanged, PeerDown, PeerUp, Received
from taskd.protocol.messages import Message, NodeInfo, Role
from taskd.transport.keyring import Keys
from taskd.transport.mesh import Mesh, MeshEvent
from taskd.transport.tls import Key, SchedulerKey

WAIT_S = 20.0  # Reached only if something is broken.
KEY = SchedulerKey(bytes(range(32)))
OTHER_KEY = SchedulerKey(bytes(range(1, 33)))


class Node:
    """One node's mesh, with the events, calls and log lines that it reported."""

    def __init__(
        self,
        node_id: int,
        *roles: Role,
        key: Key | Keys = KEY,
        cluster: str = "home",
        join: Iterable[Node] = (),
        store_id: bytes = b"",
        boot: int = 0,
        port: int = 0,
        heartbeat_s: float = 0.1,
        peer_timeout_s: float = 2.0,
    ) -> None:
        self.info = NodeInfo(
            node_id, f"node{node_id}", roles, store_id or secrets.token_bytes(16), boot or secrets.randbits(62), "1.0"
        )
        self.events: list[MeshEvent] = []
        self.secrets: list[tuple[tuple[bytes, ...], tuple[bytes, ...]]] = []  # one per KeysChanged
        self.calls: list[tuple[int, Message]] = []
        self.key_roles: dict[int, Role] = {}  # by caller's node ID
        self.lines: list[tuple[str, str, dict[str, Any]]] = []
        self._changed = asyncio.Event()
        self.mesh = Mesh(
            node=self.info,
            cluster=cluster,
            key=key if isinstance(key, Keys) else Keys(key),
            listen=(f"127.0.0.1:{port}",),
            join=[other.address for other in join],
            heartbeat_s=heartbeat_s,
            peer_timeout_s=peer_timeout_s,
            redial_max_s=0.2,
            random=Random(7),
            on_event=self._on_event,
            on_call=self._on_call,
            log=self._log,
        )

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.mesh.port}"

    @property
    def peers(self) -> set[int]:
        return {peer.node.node_id for peer in self.mesh.peers()}

    @property
    def received(self) -> list[Message]:
        return [message for event in self.events if isinstance(event, Received) for message in event.messages]

    def ups(self) -> list[PeerUp]:
        return [event for event in self.events if isinstance(event, PeerUp)]

    def downs(self) -> list[PeerDown]:
        return [event for event in self.events if isinstance(event, PeerDown)]

    def rejections(self) -> list[str]:
        """Return the logged reasons for rejecting peers, in order."""
        return [fields["reason"] for _, text, fields in self.lines if text == "peer refused"]

    async def until(self, predicate: Callable[[], Any]) -> None:
        """Wait until `predicate` is true, re-evaluating it after each event, call or log line."""
        async with asyncio.timeout(WAIT_S):
            while not predicate():
                self._changed.clear()
                await self._changed.wait()

    async def until_peers(self, *node_ids: int) -> None:
        await self.until(lambda: self.peers == set(node_ids))

    def _on_event(self, event: MeshEvent) -> None:
        if isinstance(event, KeysChanged):
            self.secrets.append((event.secrets, event.replaced))
        else:
            self.events.append(event)
        self._changed.set()

    def _on_call(self, node_id: int, message: Message, key_role: Role) -> None:
        self.calls.append((node_id, message))
        self.key_roles[node_id] = key_role
        self._changed.set()

    def _log(self, level: str, text: str, **fields: Any) -> None:
        self.lines.append((level, text, fields))
        self._changed.set()


class Peers:
    """Starts nodes and stops them at teardown."""

    def __init__(self) -> None:
        self._nodes: list[Node] = []

    async def start(self, node_id: int, *roles: Role, **options: Any) -> Node:
        node = Node(node_id, *roles, **options)
        await node.mesh.start()
        self._nodes.append(node)
        return node

    async def stop(self, node: Node, reason: str = "stopping") -> None:
        self._nodes.remove(node)
        await node.mesh.stop(reason)

    async def close(self) -> None:
        for node in self._nodes:
            await node.mesh.stop("the test is over")


async def until(predicate: Callable[[], Any]) -> None:
    """Poll until `predicate` is true."""
    async with asyncio.timeout(WAIT_S):
        while not predicate():  # noqa: ASYNC110
            await asyncio.sleep(0.002)
