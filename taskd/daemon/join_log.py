"""Logs which leader this node joined, and warns with advice while a worker cannot reach any scheduler."""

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


class LeaderlessWarning:
    """Warns with exponential backoff while no scheduler is reachable.

    `tried` lists where the settings make this node look for schedulers.
    """

    def __init__(self, shell: Shell, mesh: Mesh, tried: Sequence[str]) -> None:
        self._shell = shell
        self._mesh = mesh
        self._tried = tried
        self._wait_s = NO_LEADER_WARNING_S

    async def run_once(self) -> float:
        """Warn if no scheduler is reachable, and return the pause until the next pass."""
        shell = self._shell
        if shell.leader is not None or self._mesh.peers() or monotonic() - shell.leaderless_since < NO_LEADER_WARNING_S:
            self._wait_s = NO_LEADER_WARNING_S
        else:
            self._warn()
            self._wait_s = min(self._wait_s * 4, REPEAT_S_MAX)
        return self._wait_s

    def _warn(self) -> None:
        mesh = self._mesh
        addresses = dict.fromkeys([*self._tried, *mesh.address_book.recent_addresses(monotonic()).values()])
        fields = {"tried": ", ".join(list(addresses)[:TRIED_MAX]) or "nothing: mDNS is off"}
        if found := mesh.dial_errors.messages(monotonic()):
            fields["found"] = "; ".join(found)
        text = "no scheduler reached: start one, or specify one with --join HOST if multicast is blocked"
        if DialCause.NO_RESPONSE in mesh.dial_errors.causes(monotonic()):
            text = "no scheduler reached: start the one that is not responding, or open its port in the firewall"
        log("warning", text, **fields)
