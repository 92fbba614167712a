"""Replacing the cluster key: which nodes can connect during the grace period and after it."""

import asyncio
import time
from pathlib import Path

import pytest

from taskd.errors import ConfigError
from taskd.transport.dial_errors import DialCause
from taskd.transport.keyring import KeyRing, Keys, ReplacedKey, load_keys, parse_keys
from taskd.transport.tls import SchedulerKey
from tests.transport.peers import KEY, OTHER_KEY, WAIT_S, Node, Peers

OLD, NEW = KEY, OTHER_KEY


def overlapping_keys(grace_s: float = 3600.0) -> Keys:
    return Keys(NEW, OLD, time.time() + grace_s)


# -- Key file ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "keys",
    [
        Keys(OLD),
        Keys(NEW, OLD, 2e9),
        Keys(NEW, OLD, 2e9).for_workers(),
        Keys(OLD).rotated_to(NEW, None),
        Keys(OLD).rotated_to(NEW, None).for_workers(),
        Keys(OLD, replaced=(ReplacedKey("0" * 16), ReplacedKey("f" * 16, b"x" * 32))).rotated_to(NEW, 2e9),
    ],
)
def test_key_file_round_trips(tmp_path: Path, keys: Keys) -> None:
    path = tmp_path / "cluster.key"
    keys.save(path)
    found = load_keys(path)
    assert found is not None
    assert found.text == keys.text
    assert found.lineage == keys.lineage
    assert found.until_utc == keys.until_utc


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "not a cluster key"),
        (f"{NEW.text}\n{OLD.text}", "may only be followed by"),
        (f"{NEW.text}\nprevious until 2026-01-01 {OLD.text}\n{OLD.text}", "may only be followed by"),
        (f"{NEW.text}\nprevious until 2026-01-01", "may only be followed by"),
        (f"{NEW.text}\nprevious until whenever {OLD.text}", "invalid expiry time"),
        (f"{NEW.text}\nprevious until 2026-01-01 {OLD.text[:-2]}", "is truncated"),
        (f"{NEW.text}\nprevious until 2026-01-01 {OLD.worker_key.text}", "same kind"),
        (f"{NEW.text}\nreplaces {OLD.text}", "fingerprints of earlier keys"),
        (f"{NEW.text}\nreplaces " + " ".join(["0" * 16] * 9), "at most 8 fingerprints"),
        (f"{NEW.text}\nreplaces {'0' * 16}\nprevious until 2026-01-01 {OLD.text}", "may only be followed by"),
    ],
)
def test_invalid_key_file_is_rejected(text: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        parse_keys(text)


def test_previous_key_is_valid_until_expiry() -> None:
    keys = Keys(NEW, OLD, 1000.0)
    assert keys.valid_keys(999.9) == (NEW, OLD)
    assert keys.valid_keys(1000.0) == (NEW,)


def test_rotated_key_file_records_fingerprints_of_old_keys_but_not_the_keys() -> None:
    keys = Keys(OLD).rotated_to(NEW, 2e9).without_previous()
    assert keys.lineage == (NEW.fingerprint, OLD.fingerprint)
    assert keys.valid_keys(0.0) == (NEW,)
    assert OLD.text not in keys.text
    assert OLD.worker_key.text not in keys.text
    for _ in range(20):
        keys = keys.rotated_to(SchedulerKey.generate(), None)
    assert len(keys.replaced) == 8
    assert all(key.signing_secret for key in keys.replaced)
    assert not any(key.signing_secret for key in keys.for_workers().replaced)
    assert keys.for_workers().lineage == keys.lineage
    assert parse_keys(keys.text).lineage == keys.lineage


# -- Connectivity ------------------------------------------------------------------------------------------------------

KEY_SETS = {"old": Keys(OLD), "both": overlapping_keys(), "new": Keys(NEW)}


@pytest.mark.parametrize("head_has", KEY_SETS)
@pytest.mark.parametrize("hand_has", KEY_SETS)
@pytest.mark.parametrize("role", ["worker", "scheduler"])
async def test_nodes_connect_only_if_they_share_a_key(peers: Peers, head_has: str, hand_has: str, role: str) -> None:
    head = await peers.start(1, "scheduler", key=KEY_SETS[head_has])
    keys = KEY_SETS[hand_has] if role == "scheduler" else KEY_SETS[hand_has].for_workers()
    peer = await peers.start(2, role, key=keys, join=[head])
    if {head_has, hand_has} == {"old", "new"}:
        await peer.until(peer.rejections)
        assert "has another cluster key" in peer.rejections()[0]
        assert head.events == peer.events == []
        return
    await head.until_peers(2)
    await peer.until_peers(1)
    expected = OLD if "old" in (head_has, hand_has) else NEW
    assert {peer.fingerprint for peer in (*head.mesh.peers(), *peer.mesh.peers())} == {expected.fingerprint}


async def test_key_reload_keeps_connections_until_grace_period_ends_then_uses_new_key(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", key=OLD)
    peer = await peers.start(2, "worker", key=OLD.worker_key, join=[head])
    late = await peers.start(3, "worker", key=OLD.worker_key, join=[head])
    await head.until_peers(2, 3)
    keys = overlapping_keys(2.0)
    assert head.mesh.rotation.update_keys(keys)
    assert not head.mesh.rotation.update_keys(keys)
    assert peer.mesh.rotation.update_keys(keys.for_workers())
    assert head.downs() == peer.downs() == late.downs() == []

    await head.until(lambda: head.peers == {2} and len(head.ups()) == 3)
    assert [peer.fingerprint for peer in head.mesh.peers()] == [NEW.fingerprint]
    assert not any(down.is_orderly for down in head.downs()), "a worker that disconnects gracefully loses its tasks"
    assert head.secrets == [
        ((NEW.signing_secret, OLD.signing_secret), ()),
        ((NEW.signing_secret,), (OLD.signing_secret,)),
    ]
    await late.until(lambda: any("another cluster key" in text for text in late.rejections()))
    assert DialCause.KEY in late.mesh.dial_errors.causes(time.monotonic())


async def test_reload_rejects_key_of_another_cluster(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", key=OLD)
    with pytest.raises(ConfigError, match="another cluster"):
        head.mesh.rotation.update_keys(Keys(NEW))
    assert head.mesh.keyring.fingerprints == (OLD.fingerprint,)


@pytest.mark.parametrize(
    "keys", [Keys(OLD).rotated_to(NEW, None), overlapping_keys().without_previous(), Keys(NEW, OLD, time.time() - 1.0)],
    ids=["no grace period", "grace period ended early", "grace period expired"],
)  # fmt: skip
async def test_reload_without_grace_period_revokes_old_key_immediately(peers: Peers, keys: Keys) -> None:
    head = await peers.start(1, "scheduler", key=OLD)
    peer = await peers.start(2, "worker", key=OLD.worker_key, join=[head])
    attackers = [await peers.start(node_id, "worker", key=OLD.worker_key, join=[head]) for node_id in (3, 4)]
    await head.until_peers(2, 3, 4)
    assert head.mesh.rotation.update_keys(keys)
    assert peer.mesh.rotation.update_keys(keys.for_workers())
    for attacker in attackers:
        await attacker.until(
            lambda attacker=attacker: any("another cluster key" in text for text in attacker.rejections())
        )
    await head.until(lambda: head.peers == {2} and len(head.ups()) == 4)
    assert [peer.fingerprint for peer in head.mesh.peers()] == [NEW.fingerprint]
    assert head.secrets == [((NEW.signing_secret,), (OLD.signing_secret,))]
    assert not any(down.is_orderly for down in head.downs()), "a worker that disconnects gracefully loses its tasks"
    with pytest.raises(ConfigError, match="another cluster"):
        head.mesh.rotation.update_keys(Keys(OLD))  # The old key file now counts as another cluster's.


async def test_half_open_connection_is_closed_when_its_key_is_revoked(peers: Peers) -> None:
    """The key was still valid during the handshake."""
    head = await peers.start(1, "scheduler", key=OLD)
    peer = Node(2, "worker", key=OLD.worker_key, join=[head])
    peer.mesh.connection_open = lambda connection: None  # type: ignore[method-assign]
    await peer.mesh.start()
    await head.until_peers(2)
    (connection,) = head.mesh._connections()
    head.mesh._open_connections.clear()
    head.mesh._half_open[connection] = None
    head.mesh.rotation.update_keys(Keys(OLD).rotated_to(NEW, None))
    await peer.until(lambda: any("another cluster key" in text for text in peer.rejections()))
    await peer.mesh.stop("over")


async def test_server_rejects_old_key_after_grace_period(peers: Peers) -> None:
    """The client has the old key and ignores the server's banner."""
    head = await peers.start(1, "scheduler", key=Keys(NEW, OLD, time.time() - 1.0))
    attacker = Node(2, "worker", key=OLD.worker_key, join=[head])
    attacker.mesh.keyring.credentials_to_dial = lambda offered: attacker.mesh.keyring.current  # type: ignore[method-assign]
    await attacker.mesh.start()
    await head.until(head.rejections)
    assert head.events == attacker.events == []
    await attacker.mesh.stop("over")


async def test_handshake_with_old_key_is_rejected_if_grace_period_ends_meanwhile() -> None:
    now = [1000.0]
    head = Node(1, "scheduler", key=OLD)
    ring = KeyRing(Keys(NEW, OLD, 1001.0), head.info, lambda: now[0])
    context = ring._credentials[1].server
    assert context is not None
    assert ring.credentials_for_context(context).fingerprint == OLD.fingerprint
    now[0] = 1001.0
    with pytest.raises(Exception, match="expired cluster key"):
        ring.credentials_for_context(context)
    assert ring.signing_secrets == ((NEW.signing_secret,), (OLD.signing_secret,))
    assert ring.previous_expires_in_s is None
    async with asyncio.timeout(WAIT_S):
        await head.mesh.stop("over")


def test_worker_key_has_no_signing_secret() -> None:
    assert not hasattr(OLD.worker_key, "signing_secret")
    assert isinstance(SchedulerKey.generate().signing_secret, bytes)
