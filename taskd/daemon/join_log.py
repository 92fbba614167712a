"""Logs which leader this node joined, and warns with advice while a worker cannot reach any scheduler."""

import asyncio
from collections.abc import Callable, Sequence

from taskd.daemon.logs import log
from taskd.daemon.shell import Shell
from taskd.transport.connection import monotonic
from taskd.transport.dial_errors import DialCause
from taskd.transport.mesh import Mesh

NO_LEADER_WARNING_S = 5.0  # Longer than a leader failover.
REPEAT_S_MAX = 3600.0
TRIED_MAX = 8  # Tried addresses listed per log line.


async def log_leader_changes(shell: Shell, get_node_name: Callable[[int], str]) -> None:
    """Log each new leader that this node follows, other than itself. Runs until cancelled."""
    last_leader: int | None = None
    while True:
        leader = shell.leader
        if leader not in (None, last_leader, shell.node.info.node_id):
            log("info", "joined", leader=get_node_name(leader))
        last_leader = leader if leader is not None else last_leader
        await shell.subscriptions.wait_for_leader(REPEAT_S_MAX)


async def warn_while_leaderless(shell: Shell, mesh: Mesh, tried: Sequence[str]) -> None:
    """Warn with exponential backoff while no scheduler is reachable, until cancelled.

    `tried` lists where the settings make this node look for schedulers.
    """
    wait_s = NO_LEADER_WARNING_S
    while True:
        await asyncio.sleep(wait_s)
        if shell.leader is not None or mesh.peers() or monotonic() - shell.leaderless_since < NO_LEADER_WARNING_S:
            wait_s = NO_LEADER_WARNING_S
            continue
        addresses = dict.fromkeys([*tried, *mesh.address_book.recent_addresses(monotonic()).values()])
        fields = {"tried": ", ".join(list(addresses)[:TRIED_MAX]) or "nothing: mDNS is off"}
        if found := mesh.dial_errors.messages(monotonic()):
            fields["found"] = "; ".join(found)
        text = "no scheduler reached: start one, or specify one with --join HOST if multicast is blocked"
        if DialCause.NO_RESPONSE in mesh.dial_errors.causes(monotonic()):
            text = "no scheduler reached: start the one that is not responding, or open its port in the firewall"
        log("warning", text, **fields)
        wait_s = min(wait_s * 4, REPEAT_S_MAX)
