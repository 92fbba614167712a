"""Replacing the cluster key: which nodes can connect during the grace period and after it."""

from __future__ import annotations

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


def both(left_s: float = 3600.0) -> Keys:
    return Keys(NEW, OLD, time.time() + left_s)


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
def test_a_key_file_round_trips(tmp_path: Path, keys: Keys) -> None:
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
def test_an_invalid_key_file_is_refused(text: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        parse_keys(text)


def test_the_previous_key_counts_until_its_time() -> None:
    keys = Keys(NEW, OLD, 1000.0)
    assert keys.valid_keys(999.9) == (NEW, OLD)
    assert keys.valid_keys(1000.0) == (NEW,)


def test_a_file_knows_the_keys_before_it_and_keeps_none_of_them() -> None:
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

HEADS = {"old": Keys(OLD), "both": both(), "new": Keys(NEW)}


@pytest.mark.parametrize("head_has", HEADS)
@pytest.mark.parametrize("hand_has", HEADS)
@pytest.mark.parametrize("role", ["worker", "scheduler"])
async def test_nodes_connect_only_if_they_share_a_key(peers: Peers, head_has: str, hand_has: str, role: str) -> None:
    head = await peers.start(1, "scheduler", key=HEADS[head_has])
    keys = HEADS[hand_has] if role == "scheduler" else HEADS[hand_has].for_workers()
    hand = await peers.start(2, role, key=keys, join=[head])
    if {head_has, hand_has} == {"old", "new"}:
        await hand.until(hand.refusals)
        assert "has another cluster key" in hand.refusals()[0]
        assert head.events == hand.events == []
        return
    await head.until_peers(2)
    await hand.until_peers(1)
    expected = OLD if "old" in (head_has, hand_has) else NEW
    assert {peer.fingerprint for peer in (*head.mesh.peers(), *hand.mesh.peers())} == {expected.fingerprint}


async def test_a_reload_drops_no_connection_and_the_end_of_the_grace_only_renews_them(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", key=OLD)
    hand = await peers.start(2, "worker", key=OLD.worker_key, join=[head])
    late = await peers.start(3, "worker", key=OLD.worker_key, join=[head])
    await head.until_peers(2, 3)
    keys = both(2.0)
    assert head.mesh.rotation.update_keys(keys)
    assert not head.mesh.rotation.update_keys(keys)
    assert hand.mesh.rotation.update_keys(keys.for_workers())
    assert head.downs() == hand.downs() == late.downs() == []

    await head.until(lambda: head.peers == {2} and len(head.ups()) == 3)
    assert [peer.fingerprint for peer in head.mesh.peers()] == [NEW.fingerprint]
    assert not any(down.is_orderly for down in head.downs()), "a worker that disconnects gracefully loses its tasks"
    assert head.secrets == [
        ((NEW.signing_secret, OLD.signing_secret), ()),
        ((NEW.signing_secret,), (OLD.signing_secret,)),
    ]
    await late.until(lambda: any("another cluster key" in text for text in late.refusals()))
    assert DialCause.KEY in late.mesh.dial_errors.causes(time.monotonic())


async def test_a_key_of_another_cluster_is_not_taken_by_a_reload(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", key=OLD)
    with pytest.raises(ConfigError, match="another cluster"):
        head.mesh.rotation.update_keys(Keys(NEW))
    assert head.mesh.ring.fingerprints == (OLD.fingerprint,)


@pytest.mark.parametrize(
    "keys", [Keys(OLD).rotated_to(NEW, None), both().without_previous(), Keys(NEW, OLD, time.time() - 1.0)],
    ids=["without a grace", "with a grace that was ended", "with a grace that is over"],
)  # fmt: skip
async def test_a_key_without_a_grace_counts_from_the_reload_on(peers: Peers, keys: Keys) -> None:
    head = await peers.start(1, "scheduler", key=OLD)
    hand = await peers.start(2, "worker", key=OLD.worker_key, join=[head])
    thieves = [await peers.start(node_id, "worker", key=OLD.worker_key, join=[head]) for node_id in (3, 4)]
    await head.until_peers(2, 3, 4)
    assert head.mesh.rotation.update_keys(keys)
    assert hand.mesh.rotation.update_keys(keys.for_workers())
    for thief in thieves:
        await thief.until(lambda thief=thief: any("another cluster key" in text for text in thief.refusals()))
    await head.until(lambda: head.peers == {2} and len(head.ups()) == 4)
    assert [peer.fingerprint for peer in head.mesh.peers()] == [NEW.fingerprint]
    assert head.secrets == [((NEW.signing_secret,), (OLD.signing_secret,))]
    assert not any(down.is_orderly for down in head.downs()), "a worker that disconnects gracefully loses its tasks"
    with pytest.raises(ConfigError, match="another cluster"):
        head.mesh.rotation.update_keys(Keys(OLD))  # The old key file is now foreign.


async def test_a_half_open_connection_ends_with_its_key(peers: Peers) -> None:
    """The key was still valid during the handshake."""
    head = await peers.start(1, "scheduler", key=OLD)
    hand = Node(2, "worker", key=OLD.worker_key, join=[head])
    hand.mesh.connection_open = lambda connection: None  # type: ignore[method-assign]
    await hand.mesh.start()
    await head.until_peers(2)
    (connection,) = head.mesh._connections()
    head.mesh._open_connections.clear()
    head.mesh._half_open[connection] = None
    head.mesh.rotation.update_keys(Keys(OLD).rotated_to(NEW, None))
    await hand.until(lambda: any("another cluster key" in text for text in hand.refusals()))
    await hand.mesh.stop("over")


async def test_after_the_grace_period_the_old_key_is_refused_by_the_server(peers: Peers) -> None:
    """The client has the old key and ignores the server's banner."""
    head = await peers.start(1, "scheduler", key=Keys(NEW, OLD, time.time() - 1.0))
    thief = Node(2, "worker", key=OLD.worker_key, join=[head])
    thief.mesh.ring.credentials_to_dial = lambda offered: thief.mesh.ring.current  # type: ignore[method-assign]
    await thief.mesh.start()
    await head.until(head.refusals)
    assert head.events == thief.events == []
    await thief.mesh.stop("over")


async def test_a_handshake_that_outlasts_the_grace_opens_nothing() -> None:
    now = [1000.0]
    head = Node(1, "scheduler", key=OLD)
    ring = KeyRing(Keys(NEW, OLD, 1001.0), head.info, lambda: now[0])
    context = ring._credentials[1].server
    assert context is not None
    assert ring.credentials_of(context).fingerprint == OLD.fingerprint
    now[0] = 1001.0
    with pytest.raises(Exception, match="expired cluster key"):
        ring.credentials_of(context)
    assert ring.signing_secrets == ((NEW.signing_secret,), (OLD.signing_secret,))
    assert ring.previous_expires_in_s is None
    async with asyncio.timeout(WAIT_S):
        await head.mesh.stop("over")


def test_a_worker_key_has_no_signing_secret() -> None:
    assert not hasattr(OLD.worker_key, "signing_secret")
    assert isinstance(SchedulerKey.generate().signing_secret, bytes)
