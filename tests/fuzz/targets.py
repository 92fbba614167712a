"""The fuzz targets: a protocol session, and a whole cluster of real cores."""

from dataclasses import dataclass, field
from random import Random
from typing import Any

import msgspec

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.errors import ProtocolError, Refused
from taskd.protocol import messages as msg
from taskd.protocol.frames import FrameReader, encode
from taskd.protocol.session import PeerSession
from taskd.protocol.versions import decode_refusal
from tests.fuzz.mutate import Mutator
from tests.support.core_simulation import CoreSimulation, Host, info
from tests.support.message_samples import ONE_OF_EACH

ROLES: tuple[tuple[msg.Role, ...], ...] = (("scheduler",), ("worker",), ("scheduler", "worker"))
LOCAL_NODE = msg.NodeInfo(1, "we", ("scheduler",), b"w" * 16, 11, "1.0")
# Handled by the session and call layers.
NOT_FOR_CORES = (
    msg.Hello, msg.Ping, msg.Pong, msg.Goodbye, msg.Request, msg.RequestPart, msg.Response, msg.ResponsePart, msg.Taken,
    msg.Abandon,
)  # fmt: skip
INTEGER_MAX = (1 << 63) - 1  # SQLite's limit.


@dataclass
class FuzzCounters:
    """Counts of frames fed, rejected and accepted (by message type)."""

    frames: int = 0
    rejected: int = 0
    accepted: dict[str, int] = field(default_factory=dict)

    def count_accepted(self, message: msg.Message) -> None:
        name = type(message).__name__
        self.accepted[name] = self.accepted.get(name, 0) + 1


def fuzz_session(mutator: Mutator, counters: FuzzCounters, frames: int) -> None:
    """Fuzz one connection: each frame must be accepted, or close the connection with a protocol error or rejection."""
    random = mutator.random
    roles = random.choice(ROLES)
    now = 0.0
    session = PeerSession(LOCAL_NODE, "home", 2, roles, now=now, utc=lambda: 1.7e9)
    if random.random() < 0.9:
        session.receive(
            encode(msg.Hello(msg.PROTOCOL_VERSION, "home", msg.NodeInfo(2, "", roles, bytes(16), 1, ""))), now
        )
    for _ in range(frames):
        counters.frames += 1
        data = mutator.frame()
        cut = random.randrange(len(data) + 1) if random.random() < 0.2 else len(data)
        now += random.choice((0.0, 0.001, 0.3))
        try:
            for part in (data[:cut], data[cut:]):
                for message in session.receive(part, now):
                    assert isinstance(message, msg.Message)
                    counters.count_accepted(message)
            session.on_deadline(now)
        except ProtocolError, Refused:
            counters.rejected += 1
            return
        for frame in session.pop_outgoing():
            assert decode_refusal(frame[4:]) or FrameReader().feed(frame)


class FuzzedCluster(CoreSimulation):
    """A simulated cluster of two honest schedulers and two honest workers, plus malicious peers."""

    WORKER, SCHEDULER = 66, 77

    def __init__(self, random: Random, *, with_scheduler: bool) -> None:
        super().__init__()
        self.mutators = {role: Mutator(random, _samples(role), is_gentle=True) for role in ("scheduler", "worker")}
        self.malicious: dict[int, tuple[msg.Role, ...]] = {}
        self.add(1, "scheduler")
        self.add(2, "scheduler")
        self.add(11, "worker")
        self.add(12, "worker")
        self.run(12.0)
        assert self.scheduler.is_leader
        self.submit(3)
        for row in self.hosts[1].rows.values():
            # Seed the dictionary with rows written by a scheduler, because others fail validation.
            self.mutators["scheduler"].dictionary += [msgspec.msgpack.decode(msgspec.msgpack.encode(row))] * 20
        self.malicious[self.WORKER] = ("worker",)
        if with_scheduler:
            self.malicious[self.SCHEDULER] = ("scheduler",)
        for node_id in self.malicious:
            self._connect_malicious(node_id)
        self.settle()

    def _connect_malicious(self, node_id: int) -> None:
        for host in (1, 2):
            self.post(host, ev.PeerUp(info(node_id, *self.malicious[node_id])))

    def disconnect_malicious(self) -> None:
        """Disconnect the malicious peers permanently."""
        for node_id in self.malicious:
            for host in (1, 2):
                self.post(host, ev.PeerDown(node_id, "gone"))
        self.settle()

    def execute(self, node_id: int, host: Host, effect: fx.Effect) -> None:
        """Check that messages decode, commits fit SQLite and no honest node is disconnected, then apply the effect."""
        match effect:
            case fx.Send(to, message):
                sent = encode(message)
                assert FrameReader().feed(sent) == [message] or b"\x7f\xf8" in sent, "sent messages must be decodable"
                if to in self.malicious:
                    self._harvest_values(message)
            case fx.Disconnect(peer, reason):
                assert peer in self.malicious, f"an honest node was disconnected: {reason}"
                self.post(node_id, ev.PeerDown(peer, reason))
                self.post(node_id, ev.PeerUp(info(peer, *self.malicious[peer])))
            case fx.Commit():
                for row in (*effect.inserted, *effect.updated, *effect.replicated):
                    assert max(row.epoch, row.node_id, row.boot, row.lsn) <= INTEGER_MAX
                for commit_id in effect.version_vector:
                    assert commit_id.lsn <= INTEGER_MAX
        super().execute(node_id, host, effect)

    def _harvest_values(self, message: msg.Message) -> None:
        """Add the values in a message sent to a malicious peer to the mutators' dictionaries."""
        tree = msgspec.msgpack.decode(encode(message)[4:])
        for mutator in self.mutators.values():
            _collect(tree[1:], mutator.dictionary)
            del mutator.dictionary[:-300]


def _samples(role: msg.Role) -> tuple[msg.Message, ...]:
    return tuple(it for it in ONE_OF_EACH if role in msg.MAY_SEND[type(it)] and not isinstance(it, NOT_FOR_CORES))


def _collect(tree: Any, values: list[Any]) -> None:
    for item in tree:
        if isinstance(item, list):
            values.append(item)
            _collect(item, values)
        elif isinstance(item, bytes | int | float):
            values.append(item)


def fuzz_cluster(random: Random, counters: FuzzCounters, messages: int, *, with_scheduler: bool) -> None:
    """Fuzz a cluster through malicious peers.

    The cluster must survive and have a leader after they leave. Messages from workers alone must not change the leader.
    """
    cluster = FuzzedCluster(random, with_scheduler=with_scheduler)
    term = cluster.hosts[1].term
    for _ in range(messages):
        sender = random.choice(list(cluster.malicious))
        counters.frames += 1
        for message in _next_valid_messages(
            cluster.mutators[cluster.malicious[sender][0]], cluster.malicious[sender], counters
        ):
            cluster.post(random.choice((1, 1, 2)), ev.Received(sender, [message]))
            cluster.settle()
        if random.random() < 0.05:
            cluster.run(random.choice((0.05, 0.5, 3.0)))
        if random.random() < 0.01:
            cluster.submit(2)
    for node_id in (1, 2, 11, 12):
        assert cluster.hosts[node_id].exited is None, cluster.hosts[node_id].exited
    if not with_scheduler:
        assert cluster.hosts[1].term == term, "a worker forced a change of leaders"
        assert cluster.scheduler.is_leader
    cluster.disconnect_malicious()
    cluster.run(120.0)
    assert any(cluster.hosts[node_id].node.scheduler.is_leader for node_id in (1, 2)), "no scheduler leads afterwards"


def _next_valid_messages(mutator: Mutator, roles: tuple[msg.Role, ...], counters: FuzzCounters) -> list[msg.Message]:
    """Generate one frame and return the messages in it that pass the codec and the role check."""
    try:
        decoded: list[Any] = FrameReader().feed(mutator.frame())
    except ProtocolError:
        counters.rejected += 1
        return []
    allowed = [it for it in decoded if msg.MAY_SEND[type(it)] & set(roles) and not isinstance(it, NOT_FOR_CORES)]
    for message in allowed:
        counters.count_accepted(message)
    return allowed
