"""Attacks on a real daemon's peer port: without a key, with a stolen worker key, and from a misbehaving scheduler.

After each table of cases, the process and term must be unchanged, memory must be within its limit, the log must contain
no internal errors and one line per source, and tasks must still run.
"""

import ssl
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from taskd.protocol import messages as msg
from taskd.protocol.frames import encode
from taskd.transport.tls import SchedulerKey
from tests.attacks.intruder import Intruder, load_certificate, unique_address, unverified_context
from tests.attacks.target import INT64_MAX, Target, intruder_node
from tests.support.message_samples import ONE_OF_EACH

STAYS_OPEN, CLOSED = "stays", "closed"


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    victim = Target(tmp_path_factory.mktemp("attacked"))
    try:
        yield victim
    finally:
        victim.cluster.close()


@pytest.fixture(autouse=True)
def close_intruders() -> Iterator[None]:
    yield
    while Intruder.instances:
        Intruder.instances.pop().close()


# -- Without a key -----------------------------------------------------------------------------------------------------


def raw_bytes(*data: bytes) -> Callable[[Target], str]:
    """Build an attack that sends raw bytes after the banner."""

    def attack(target: Target) -> str:
        intruder = Intruder.after_banner(target.port)
        for part in data:
            intruder.send(part)
        return intruder.wait_for_close()

    return attack


def tls_handshake(
    prepare: Callable[[ssl.SSLContext, Target], object], name: str | None = "{cluster}.taskd"
) -> Callable[[Target], str]:
    """Build an attack that performs an unusual TLS handshake and then sends Hello."""

    def attack(target: Target) -> str:
        context = unverified_context()
        prepare(context, target)
        intruder = Intruder.after_banner(target.port)
        server_name = name.format(cluster=target.key.fingerprint) if name is not None else None
        try:
            intruder.socket = context.wrap_socket(intruder.socket, server_hostname=server_name)
        except OSError:
            return CLOSED
        intruder.send(msg.Hello(msg.PROTOCOL_VERSION, "default", intruder_node()))
        return intruder.wait_for_close()

    return attack


def hold_connections(count: int, *data: bytes) -> Callable[[Target], str]:
    """Build an attack that holds many connections from one address, and checks that a worker is still served."""

    def attack(target: Target) -> str:
        source, held = unique_address(), []
        try:
            for _ in range(count):
                intruder = Intruder(target.port, source)
                for part in data:
                    intruder.send(part)
                held.append(intruder)
            assert target.worker.responds_to_ping(), "a legitimate node is locked out"
            return held[0].wait_for_close()
        finally:
            for intruder in held:
                intruder.close()

    return attack


def disconnect(method: str) -> Callable[[Target], str]:
    def attack(target: Target) -> str:
        for _ in range(20):
            intruder = Intruder(target.port, unique_address())
            getattr(intruder, method)()
        return CLOSED

    return attack


FOREIGN_KEY = SchedulerKey(bytes(range(32)))
WORKER_URI = "taskd://{cluster}/worker/666"


def with_certificate(key: SchedulerKey, uri: str) -> Callable[[ssl.SSLContext, Target], object]:
    return lambda context, target: load_certificate(
        context, key.authority.issue(uri.format(cluster=target.key.fingerprint))
    )


def old_tls(context: ssl.SSLContext, target: Target) -> None:
    context.maximum_version = ssl.TLSVersion.TLSv1_2


def _no_setup(context: ssl.SSLContext, target: Target) -> None:
    pass


CLIENT_HELLO = bytes.fromhex("16030100fa010000f60303") + bytes(200)
WITHOUT_KEY: dict[str, Callable[[Target], str]] = {
    "http": raw_bytes(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
    "http/2": raw_bytes(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
    "ssh": raw_bytes(b"SSH-2.0-OpenSSH_9.6\r\n"),
    "smtp": raw_bytes(b"EHLO x\r\n"),
    "zeros": raw_bytes(bytes(5000)),
    "ones": raw_bytes(b"\xff" * 5000),
    "noise": raw_bytes(bytes((index * 7919) % 251 for index in range(20_000))),
    "a hello in plain text": raw_bytes(encode(msg.Hello(1, "default", intruder_node()))),
    "every message in plain text": raw_bytes(*map(encode, ONE_OF_EACH)),
    "the banner sent back": raw_bytes(b"taskd1 0123456789abcdef\n"),
    "non-handshake TLS record": raw_bytes(bytes.fromhex("1703030010") + bytes(16)),
    "an alert": raw_bytes(bytes.fromhex("15030300020228")),
    "a heartbeat that asks for 64 KiB": raw_bytes(bytes.fromhex("1803020003014000")),
    "a ClientHello with a wrong length": raw_bytes(bytes.fromhex("1603010200010001fc0303") + b"\x00" * 600),
    "a ClientHello of zeros": raw_bytes(CLIENT_HELLO + bytes(100)),
    "oversized TLS record": raw_bytes(bytes.fromhex("160301ffff") + bytes(65535)),
    "ssl 2": raw_bytes(
        bytes.fromhex("802e0100020015000000100100800200800300800400800500800600400700c0080080") + bytes(20)
    ),
    "no certificate": tls_handshake(_no_setup),
    "tls 1.2": tls_handshake(old_tls),
    "a worker of another cluster": tls_handshake(with_certificate(FOREIGN_KEY, WORKER_URI)),
    "scheduler of another cluster with spoofed URI": tls_handshake(
        with_certificate(FOREIGN_KEY, "taskd://{cluster}/scheduler/1")
    ),
    "certificate with unrelated URI": tls_handshake(with_certificate(FOREIGN_KEY, "https://example.org/")),
    "SNI of another cluster key": tls_handshake(with_certificate(FOREIGN_KEY, WORKER_URI), "0123456789abcdef.taskd"),
    "unrelated SNI": tls_handshake(with_certificate(FOREIGN_KEY, WORKER_URI), "localhost"),
    "maximum-length SNI": tls_handshake(_no_setup, ".".join(["x" * 60] * 4)),
    "no SNI": tls_handshake(_no_setup, None),
    "closes immediately, twenty times": disconnect("close"),
    "resets immediately, twenty times": disconnect("reset"),
    "holds forty idle connections": hold_connections(40),
    "holds forty half handshakes": hold_connections(40, CLIENT_HELLO[:50]),
}


@pytest.mark.parametrize("attack", WITHOUT_KEY.values(), ids=WITHOUT_KEY)
def test_peer_without_cluster_key_is_disconnected(target: Target, attack: Callable[[Target], str]) -> None:
    assert attack(target) == CLOSED


def test_daemon_is_healthy_after_unauthenticated_attacks(target: Target) -> None:
    target.assert_unharmed()
    assert len(target.head.ok("GET", "/v1/nodes")["nodes"]) == 2, "an attacker was registered as a node"


# -- With a stolen worker key ------------------------------------------------------------------------------------------

TERM = msg.Term(1, 1, 1)
KEYS = tuple(msg.AttemptKey(index.to_bytes(16, "big"), 1, TERM, 1) for index in range(2000))
OFFER = msg.Offer(0, {}, {}, ())
NODE = intruder_node()


def hello(info: msg.NodeInfo, cluster: str = "default", uri: str = "") -> Any:
    """Build an attack that sends an invalid Hello."""

    def attack(target: Target, key: Any) -> str:
        intruder = Intruder.with_key(target.port, key, NODE, uri)
        intruder.send(msg.Hello(msg.PROTOCOL_VERSION, cluster, info))
        return intruder.wait_for_close()

    return attack


def instead_of_hello(*messages: msg.Message | bytes) -> Any:
    """Build an attack that sends something else in place of Hello."""

    def attack(target: Target, key: Any) -> str:
        intruder = Intruder.with_key(target.port, key, NODE)
        intruder.send(*messages)
        return intruder.wait_for_close()

    return attack


def as_worker(*messages: msg.Message | bytes) -> Any:
    """Build an attack that sends messages after a valid Hello. It returns the close reason, or STAYS_OPEN."""

    def attack(target: Target, key: Any) -> str:
        return send_and_get_close_reason(target.worker, messages)

    return attack


def send_and_get_close_reason(intruder: Intruder, messages: tuple[msg.Message | bytes, ...]) -> str:
    """Send the messages and return the close reason, or STAYS_OPEN.

    Ping twice: messages that arrive with the first ping may still be rejected after its pong.
    """
    intruder.send(*messages)
    for number in (424242, 424243):
        intruder.send(msg.Ping(number, 0.0))
        reason = intruder.until_pong(number)
        if reason is not None:
            return reason
    return STAYS_OPEN


def future_version(target: Target, key: Any) -> str:
    """Send a Hello with a future protocol version, then a Ping where a rejection is expected."""
    intruder = Intruder.with_key(target.port, key, NODE)
    intruder.send(msg.Hello(INT64_MAX, "default", NODE), msg.Ping(1, 0.0))
    return intruder.read_until_closed().decode(errors="replace")


def with_leader_id(target: Target, key: Any) -> str:
    """Connect with the leader's node ID."""
    info = intruder_node(node_id=target.node_id)
    intruder = Intruder.with_key(target.port, target.key.worker_key, info)
    intruder.send(msg.Hello(msg.PROTOCOL_VERSION, "default", info))
    return intruder.wait_for_close()


def with_existing_worker_id(target: Target, key: Any) -> str:
    """Connect with the node ID of a connected worker."""
    nodes = target.head.ok("GET", "/v1/nodes")["nodes"]
    node_id = next(
        node["node_id"]
        for node in nodes
        if "worker" in node["roles"] and node["state"] == "up" and node["name"] == "hand"
    )
    intruder = Intruder.greeted(target.port, target.key.worker_key, intruder_node(node_id=node_id))
    return intruder.wait_for_close()


def offer_with_labels(count: int) -> msg.Message:
    return msg.Offering(msg.Offer(0, {}, {str(index): "" for index in range(count)}, ()))


def finished_message(outcome: int, *keys: msg.AttemptKey) -> msg.Message:
    return msg.Finished(tuple(msg.AttemptEnded(key, outcome, 1.0, 2.0, b"\xc1") for key in keys))


def admin_request(call: int, method: str, target: str, body: bytes = b"", last: bool = True) -> msg.Message:
    return msg.Request(call, "root", True, method, target, body, last)


def request_status(method: str, target: str) -> Any:
    """Build an attack that sends a request as an administrator. It returns the response status as a string."""

    def attack(victim: Target, key: Any) -> str:
        intruder = victim.worker
        intruder.send(admin_request(1, method, target))
        response: msg.Response = intruder.receive(msg.Response)
        return str(response.status)

    return attack


def many_bodies(target: Target, key: Any) -> str:
    """Send unterminated request bodies from five fake nodes, which together exceed the total limit."""
    intruders = [Intruder.greeted(target.port, key, intruder_node(node_id=700 + index)) for index in range(5)]
    for intruder in intruders:
        intruder.send(admin_request(1, "POST", "/v1/tasks", last=False))
    for _ in range(60):
        # Round-robin: a node that stays silent too long is declared lost, and its partial body is dropped.
        for intruder in intruders:
            intruder.send(msg.RequestPart(1, bytes(1 << 20), False))
    statuses = set()
    for intruder in intruders:
        intruder.send(admin_request(2, "BREW", "/"))
        while (response := intruder.receive(msg.Response)).call != 2:
            statuses.add(response.status)
    return ",".join(map(str, sorted(statuses)))


def frame(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body


WITH_WORKER_KEY: dict[str, tuple[Any, str]] = {
    f"sends {type(message).__name__}": (as_worker(message), f"a worker may not send {type(message).__name__}")
    for message in ONE_OF_EACH
    if "worker" not in msg.MAY_SEND[type(message)]
} | {
    "certificate with scheduler role": (hello(NODE, uri="taskd://{cluster}/scheduler/666"), CLOSED),
    "certificate with both roles": (hello(NODE, uri="taskd://{cluster}/scheduler,worker/666"), CLOSED),
    "a certificate from another cluster": (hello(NODE, uri="taskd://0123456789abcdef/worker/666"), CLOSED),
    "certificate with non-numeric node ID": (hello(NODE, uri="taskd://{cluster}/worker/../1"), CLOSED),
    "Hello spoofs scheduler role": (hello(intruder_node("scheduler")), "but its certificate is for node"),
    "Hello spoofs another node ID": (hello(intruder_node(node_id=5)), "claims to be node 5"),
    "Hello with another cluster name": (hello(NODE, cluster="x" * 255), "belongs to the cluster"),
    "Hello with future protocol version": (future_version, "of the protocol"),
    "has the id of the leader": (with_leader_id, "has our node ID"),
    "has the id of a worker": (with_existing_worker_id, "is taken by hand"),
    "first message is not Hello": (instead_of_hello(msg.Ping(1, 1.0)), "the first message must be Hello"),
    "16 MiB frame before Hello": (instead_of_hello((16 << 20).to_bytes(4, "big"), bytes(1 << 16)), "is not allowed"),
    "duplicate Hello": (as_worker(msg.Hello(1, "default", NODE)), "a second Hello"),
    "empty frame": (as_worker(bytes(4)), "frame of 0 bytes"),
    "a frame of 4 GiB": (as_worker(b"\xff\xff\xff\xff"), "is not allowed"),
    "invalid msgpack": (as_worker(frame(b"\xc1")), "not a message"),
    "a pickle": (as_worker(frame(b"\x80\x04\x95cposix\nsystem\n(S'id'\ntR.")), "not a message"),
    "nested a million deep": (as_worker(frame(b"\x91" * 1_000_000)), "not a message"),
    "an array of 4 G": (as_worker(frame(b"\x92\xa8finished\xdd\xff\xff\xff\xff")), "not a message"),
    "NaN timestamp": (as_worker(msg.Ping(1, float("nan"))), "not a message"),
    "infinite timestamp": (as_worker(msg.Pong(1, float("inf"))), "not a message"),
    "unsolicited Pong": (as_worker(msg.Pong(INT64_MAX, 1e11)), STAYS_OPEN),
    "registers with a higher term":
        (as_worker(msg.Register(OFFER, (), (), msg.Term(1 << 20, 1, 1), b"x" * 16)), STAYS_OPEN),
    "registers with an impossible term":
        (as_worker(msg.Register(OFFER, (), (), msg.Term((1 << 48) - 1, 1, 1))), STAYS_OPEN),
    "follows a higher term": (as_worker(msg.Leading(msg.Term(1 << 20, 666, 7), True, b"x" * 16)), STAYS_OPEN),
    "follows a nonexistent leader": (as_worker(msg.Leading(msg.Term(2, 5, 7))), STAYS_OPEN),
    "volunteers to lead": (as_worker(msg.Leading(None, True)), STAYS_OPEN),
    "reports duplicate node ID to the leader": (as_worker(msg.Goodbye("go away", "somebody", True)), CLOSED),
    "finishes unassigned attempts": (as_worker(finished_message(0, *KEYS)), STAYS_OPEN),
    "an outcome that does not exist":
        (as_worker(msg.Register(OFFER, (), (), None), finished_message(255, KEYS[0])), STAYS_OPEN),
    "NaN start time": (as_worker(msg.Started((msg.AttemptStarted(KEYS[0], float("nan")),))), "not a message"),
    "reports unassigned attempts as running":
        (as_worker(msg.Register(OFFER, KEYS, KEYS, None), msg.Inventory(INT64_MAX, KEYS)), STAYS_OPEN),
    "offers a million slots": (as_worker(msg.Offering(msg.Offer(1_000_000, {}, {}, ()))), STAYS_OPEN),
    "offers a thousand and one labels": (as_worker(offer_with_labels(1001)), "not a message"),
    "a name of 300 letters": (as_worker(msg.Offering(msg.Offer(0, {}, {}, ("x" * 300,)))), "not a message"),
    "registers a thousand times": (as_worker(*[msg.Register(OFFER, (), (), None)] * 1000), "Register in a second"),
    "pings ten thousand times": (as_worker(*[msg.Ping(1, 1.0)] * 10_000), "Ping in a second"),
    "sends Leading a thousand times": (as_worker(*[msg.Leading(None)] * 1000), "Leading in a second"),
    "body chunk for unknown request": (as_worker(msg.RequestPart(1, b"x" * 1000, True)), STAYS_OPEN),
    "response to unknown request": (
        as_worker(msg.Response(1, 200, "", b"x", True), msg.ResponsePart(1, b"x", True)),
        STAYS_OPEN,
    ),
    "acknowledges and abandons unknown calls":
        (as_worker(msg.Taken(1, INT64_MAX), msg.Abandon(1, True), msg.Abandon(2, False)), STAYS_OPEN),
    "requests a path traversal": (as_worker(admin_request(1, "GET", "/v1/../../etc/passwd")), STAYS_OPEN),
    "requests a backup": (request_status("GET", "/v1/backup"), "403"),
    "requests metrics": (request_status("GET", "/metrics"), "403"),
    "requests readiness": (request_status("GET", "/readyz"), "403"),
    "requests cluster status, which is allowed": (request_status("GET", "/v1/cluster?own=1"), "200"),
    "malformed request": (as_worker(admin_request(1, "BREW", "\x00", b"\xff")), STAYS_OPEN),
    "opens two thousand requests": (
        as_worker(*[admin_request(index, "POST", "/v1/tasks", last=False) for index in range(2000)]),
        STAYS_OPEN,
    ),
    "sends 80 MiB as one request": (
        as_worker(admin_request(1, "POST", "/v1/tasks", last=False), *[msg.RequestPart(1, bytes(1 << 20), False)] * 80),
        STAYS_OPEN,
    ),
    "sends 300 MiB as the bodies of five nodes": (many_bodies, "429"),
}  # fmt: skip


@pytest.mark.parametrize(("attack", "expected"), WITH_WORKER_KEY.values(), ids=WITH_WORKER_KEY)
def test_stolen_worker_key_grants_only_worker_privileges(target: Target, attack: Any, expected: str) -> None:
    reason = attack(target, target.key.worker_key)
    assert (reason if expected in (STAYS_OPEN, CLOSED) else reason and expected in reason and expected) == expected, (
        reason
    )


def test_daemon_is_healthy_after_worker_key_attacks(target: Target) -> None:
    target.assert_unharmed()


# -- With the scheduler key and invalid messages -----------------------------------------------------------------------


def as_scheduler(*messages: msg.Message | bytes) -> Any:
    def attack(target: Target) -> str:
        term = msg.Term(target.epoch, target.node_id, 1)
        filled = [it(term) if callable(it) else it for it in messages]
        return send_and_get_close_reason(target.scheduler, tuple(filled))

    return attack


ABSURD_TERM = msg.Term((1 << 48) - 1, INT64_MAX - 1, 7)
ROW = next(it for it in ONE_OF_EACH if isinstance(it, msg.Page)).rows[0]
COMMIT_ID = msg.CommitId(TERM, INT64_MAX)
INVALID_NODE_ROW = msg.MetadataRow("node", "", "1", b'[1,"",[],null,null]', 0.0, 0.0, COMMIT_ID, COMMIT_ID)
WITH_SCHEDULER_KEY: dict[str, tuple[Any, str]] = {
    f"sends {type(message).__name__}": (as_scheduler(message), f"a scheduler may not send {type(message).__name__}")
    for message in ONE_OF_EACH
    if "scheduler" not in msg.MAY_SEND[type(message)]
} | {
    "leads in an impossible term": (as_scheduler(msg.Leading(ABSURD_TERM, True)), STAYS_OPEN),
    "leads in a stale term": (as_scheduler(msg.Leading(msg.Term(0, INT64_MAX - 1, 7), True)), STAYS_OPEN),
    "claims leadership with an impossible epoch": (as_scheduler(msg.Claim(ABSURD_TERM, ())), STAYS_OPEN),
    "claims leadership with a stale epoch": (as_scheduler(msg.Claim(msg.Term(0, INT64_MAX - 1, 7), ())), STAYS_OPEN),
    "claims leadership for another node": (as_scheduler(msg.Claim(msg.Term(5, 3, 7), ())), "for another node"),
    "sends Denied with an impossible term": (as_scheduler(msg.Denied(TERM, ABSURD_TERM, ABSURD_TERM)), STAYS_OPEN),
    "unsolicited Denied": (as_scheduler(msg.Denied(TERM, None, None)), STAYS_OPEN),
    "attaches to a nonexistent leader": (as_scheduler(msg.Attach(ABSURD_TERM, (COMMIT_ID,), True)), STAYS_OPEN),
    "unsolicited Wanted": (as_scheduler(msg.Wanted(TERM, ())), STAYS_OPEN),
    "acknowledges pages that were never sent": (as_scheduler(msg.PageTaken(TERM, INT64_MAX)), STAYS_OPEN),
    "unsolicited page": (as_scheduler(msg.Page(TERM, 1, (), (COMMIT_ID,), True)), STAYS_OPEN),
    "page with invalid rows": (as_scheduler(msg.Page(TERM, 1, (ROW,), (), True)), "cannot be read"),
    "commits from a nonexistent leader": (as_scheduler(msg.Replicate(TERM, INT64_MAX, (), (), (), True)), STAYS_OPEN),
    "commits with invalid rows": (as_scheduler(msg.Replicate(TERM, 1, (ROW,), (), (), True)), "be read"),
    "node row with null timestamps":
        (as_scheduler(msg.Page(TERM, 1, (), (), True, metadata=(INVALID_NODE_ROW,))), "cannot be read"),
    "acknowledges nonexistent commits": (as_scheduler(msg.Replicated(TERM, INT64_MAX)), STAYS_OPEN),
    "hands over without being leader": (as_scheduler(msg.HandOver(TERM, INT64_MAX)), STAYS_OPEN),
    "sends Registered to the leader": (as_scheduler(msg.Registered(ABSURD_TERM)), STAYS_OPEN),
    "assigns tasks to a scheduler": (as_scheduler(msg.Run(TERM, (msg.Assignment(KEYS[0], b"\xc1"),))), STAYS_OPEN),
    "cancels unknown attempts": (as_scheduler(msg.Cancel(TERM, KEYS), msg.Recall(TERM, KEYS)), STAYS_OPEN),
    "acknowledges unknown attempts": (as_scheduler(msg.Acknowledged(TERM, KEYS)), STAYS_OPEN),
    "claims leadership a hundred times":
        (as_scheduler(*[msg.Claim(msg.Term(0, INT64_MAX - 1, 7), ())] * 100), "Claim in a second"),
    "attaches a hundred times": (as_scheduler(*[msg.Attach(ABSURD_TERM, ())] * 100), "Attach in a second"),
    "reports duplicate node ID": (as_scheduler(msg.Goodbye("go away", "somebody", True)), CLOSED),
    "invalid msgpack": (as_scheduler(frame(b"\xc1")), "not a message"),
    "truncated frame": (as_scheduler((1000).to_bytes(4, "big") + b"\x93"), CLOSED),
}  # fmt: skip


@pytest.mark.parametrize(("attack", "expected"), WITH_SCHEDULER_KEY.values(), ids=WITH_SCHEDULER_KEY)
def test_invalid_scheduler_messages_are_rejected_or_ignored(target: Target, attack: Any, expected: str) -> None:
    reason = attack(target)
    assert (reason if expected in (STAYS_OPEN, CLOSED) else reason and expected in reason and expected) == expected, (
        reason
    )


def test_daemon_is_healthy_after_invalid_scheduler_messages(target: Target) -> None:
    target.assert_unharmed()


def test_each_peer_port_attack_table_has_at_least_25_cases() -> None:
    assert min(map(len, (WITHOUT_KEY, WITH_WORKER_KEY, WITH_SCHEDULER_KEY))) >= 25
