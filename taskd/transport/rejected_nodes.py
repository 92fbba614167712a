"""Tracks other taskd nodes that cannot connect to this one, for the problem list.

Such a node retries every few seconds, so one that stops retrying is dropped. Port scanners and other programs are
ignored. Times are monotonic.
"""

from collections import defaultdict

from msgspec import Struct

from taskd.errors import short_list
from taskd.protocol import messages as msg
from taskd.protocol.session import Mismatch
from taskd.protocol.versions import VersionRefusal
from taskd.util.formats.problem import Problem

REJECTION_TTL_S = 45.0  # Longer than the maximum redial backoff (dialing.py).
# Kept small, because any machine on the network can claim to have another key.
HOSTS_PER_CAUSE_MAX = 5
OTHER_VERSIONS_MAX = 1000  # Nodes of other versions have presented a certificate, so more of them are kept.
LISTED_NAMES_MAX = 30

VERSION_ADVICE = "on a machine that has the newest version: taskd node upgrade"
_ADVICE: dict[Mismatch, str] = {
    "other_key": "run `taskd key show --role worker` on a scheduler, and `taskd key import --force` on that machine. "
    "If that machine runs a scheduler, use --role scheduler",
    "other_version": VERSION_ADVICE,
    "other_cluster": "set the same [node] cluster on both machines, or give each cluster its own key",
    "same_id": "stop one of the two nodes, and start it with an empty state directory and without --node-id",
}


class _HostRejection(Struct, frozen=True):
    message: str
    at: float


class _OtherVersion(Struct, frozen=True):
    rejection: VersionRefusal
    at: float


class RejectedNodes:
    """The latest rejection of each host, by cause, and of each node with another version."""

    def __init__(self) -> None:
        self._by_cause: dict[Mismatch, dict[str, _HostRejection]] = {cause: {} for cause in _ADVICE}
        self._other_versions: dict[int, _OtherVersion] = {}

    def record(self, cause: Mismatch, host: str, reason: str, now: float) -> None:
        """Record a host's latest rejection. Only the latest few hosts are kept per cause.

        `reason` completes a sentence about the other node, such as "has another cluster key".
        """
        by_host = self._by_cause[cause]
        by_host.pop(host, None)
        by_host[host] = _HostRejection(f"the node at {host} {reason}", now)
        if len(by_host) > HOSTS_PER_CAUSE_MAX:
            del by_host[next(iter(by_host))]

    def record_other_version(self, node_id: int, rejection: VersionRefusal, now: float) -> None:
        """Record that a node was rejected for its protocol version. Only the latest OTHER_VERSIONS_MAX nodes
        are kept.
        """
        self._other_versions.pop(node_id, None)
        self._other_versions[node_id] = _OtherVersion(rejection, now)
        if len(self._other_versions) > OTHER_VERSIONS_MAX:
            del self._other_versions[next(iter(self._other_versions))]

    def on_connected(self, host: str, node_id: int) -> None:
        """Clear the rejections of a host that has connected, because its key and version now match."""
        self._other_versions.pop(node_id, None)
        for cause, by_host in self._by_cause.items():
            if cause != "same_id":  # One of two nodes with the same ID always manages to connect.
                by_host.pop(host, None)

    def saw_duplicate_id_since(self, since: float) -> bool:
        """Whether two nodes with the same ID were seen since this time."""
        return any(rejection.at >= since for rejection in self._by_cause["same_id"].values())

    def problems(self, now: float) -> list[Problem]:
        """Return a status problem for each node that recently could not connect to this one, with the cause."""
        by_address = [
            Problem(cause, rejection.message, _ADVICE[cause], subject=host)
            for cause, by_host in self._by_cause.items()
            for host, rejection in by_host.items()
            if now < rejection.at + REJECTION_TTL_S
        ]
        return self._version_problems(now) + by_address

    def _version_problems(self, now: float) -> list[Problem]:
        """Return one problem per version, listing the nodes that run it."""
        names: dict[tuple[int, str], list[str]] = defaultdict(list)
        for other in self._other_versions.values():
            if now < other.at + REJECTION_TTL_S:
                rejection = other.rejection
                names[rejection.protocol, rejection.release].append(rejection.name)
        problems = []
        for protocol, release in sorted(names)[:HOSTS_PER_CAUSE_MAX]:
            nodes = short_list(sorted(names[protocol, release]), LISTED_NAMES_MAX)
            text = (
                f"cannot work with {nodes}: taskd {release} there speaks version {protocol} of the protocol, "
                f"and this node speaks version {msg.PROTOCOL_VERSION}"
            )
            problems.append(Problem("other_version", text, VERSION_ADVICE, subject=f"{release} {protocol}"))
        return problems
