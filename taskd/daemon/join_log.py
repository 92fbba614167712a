"""Logs which leader this node joined, and warns with advice while a worker cannot reach any scheduler."""

from __future__ import annotations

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


async def report_leader(shell: Shell, name_of: Callable[[int], str]) -> None:
    """Log each new leader that this node follows, other than itself. Runs until cancelled."""
    known: int | None = None
    while True:
        leader = shell.leader
        if leader not in (None, known, shell.node.info.node_id):
            log("info", "joined", leader=name_of(leader))
        known = leader if leader is not None else known
        await shell.subscriptions.wait_for_leader(REPEAT_S_MAX)


async def report_search(shell: Shell, mesh: Mesh, tried: Sequence[str]) -> None:
    """Warn with exponential backoff while no scheduler is reachable, until canceled.

    `tried` lists where the settings make this node look for schedulers.
    """
    wait_s = NO_LEADER_WARNING_S
    while True:
        await asyncio.sleep(wait_s)
        if shell.leader is not None or mesh.peers() or monotonic() - shell.leaderless_since < NO_LEADER_WARNING_S:
            wait_s = NO_LEADER_WARNING_S
            continue
        places = dict.fromkeys([*tried, *mesh.address_book.where_met(monotonic()).values()])
        fields = {"tried": ", ".join(list(places)[:TRIED_MAX]) or "nothing: mDNS is off"}
        if found := mesh.dial_errors.sentences(monotonic()):
            fields["found"] = "; ".join(found)
        text = "no scheduler reached: start one, or specify one with --join HOST if multicast is blocked"
        if DialCause.NO_ANSWER in mesh.dial_errors.causes(monotonic()):
            text = "no scheduler reached: start the one that is not responding, or open its port in the firewall"
        log("warning", text, **fields)
        wait_s = min(wait_s * 4, REPEAT_S_MAX)
