"""The single problem list behind `status`, `doctor`, `explain`, the dashboard, events and metrics.

Each node checks itself and sends its findings to all schedulers. The leader adds cluster-wide problems
(cluster_problems.py). Nothing is stored: like a Kubernetes node condition, a problem is listed for as long as a check
finds it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec.structs import replace

from taskd.core.effects import AnnounceNode
from taskd.daemon.logs import log, log_bug
from taskd.daemon.shell import Shell
from taskd.daemon.status.cluster_problems import ClusterProblems, NodeProblem
from taskd.protocol.messages import NODE_PROBLEMS_MAX
from taskd.schema.problems import ProblemView
from taskd.transport.mesh import PeerView
from taskd.util.formats.problem import Problem

CHECK_S = 2.0
# The list is limited because many responses include it, and one worker key can connect thousands of nodes.
LISTED_MAX = 500
LISTED_CHARS_MAX = 200_000
BUG = Problem("bug", "a check has failed, so this list may be incomplete", "please report the error in the log there")
TOO_MANY = Problem("more", "more problems exist than this list can hold", "see `taskd status` on each machine")

Check = Callable[[], Iterable[Problem]]
"""Returns one component's current problems. Called several times a second, so it must not block."""

_Key = tuple[int | None, str, str]  # node id, kind, subject


class ProblemList:
    """The problems known to this node: all of them on the leader, otherwise only local ones."""

    def __init__(
        self,
        shell: Shell,
        peers: Callable[[], Sequence[PeerView]],
        node_name: Callable[[int], str],
        cluster_problems: ClusterProblems,
    ) -> None:
        self._shell = shell
        self._peers = peers
        self._node_name = node_name
        self._cluster_problems = cluster_problems
        self._checks: list[Check] = []
        # Task problems, cached because they are too expensive to compute per request.
        self._task_problems: list[NodeProblem] = []
        self._has_bug = False
        self._first_seen_utc: dict[_Key, float] = {}
        self._announced: dict[_Key, ProblemView] = {}

    def add_checks(self, *checks: Check) -> None:
        self._checks += checks

    def current(self) -> list[ProblemView]:
        """Return the current problems: the cluster's, then this node's, then those of other nodes."""
        return list(self._merge(self._cluster_wide_problems(), self._run_local_checks()).values())

    def local_problem(self, kind: str) -> Problem | None:
        """Return this node's first current problem of this kind."""
        return next((problem for problem in self._run_local_checks() if problem.kind == kind), None)

    async def run_once(self, report: Callable[[tuple[Problem, ...]], None]) -> None:
        """Pass this node's problems to `report`, and announce changes to the list."""
        self._task_problems = self._run_guarded(self._cluster_problems.find_expensive)
        cluster_wide = self._cluster_wide_problems()
        local = self._run_local_checks()
        report(local)
        found = self._merge(cluster_wide, local)
        self._first_seen_utc = {key: since_utc for key, since_utc in self._first_seen_utc.items() if key in found}
        if self._shell.is_leader:
            self._announce(found)
        else:
            self._announced = {}

    def _merge(self, cluster_wide: Sequence[NodeProblem], local: Sequence[Problem]) -> dict[_Key, ProblemView]:
        """Merge and deduplicate the cluster-wide problems, this node's, and those that other nodes reported.

        A list that exceeds its count or size limit is truncated and ends with TOO_MANY.
        """
        found: dict[_Key, ProblemView] = {}
        chars = 0
        for node_id, problem in self._all_in_order(cluster_wide, local):
            if len(found) == LISTED_MAX or chars > LISTED_CHARS_MAX:
                found[None, TOO_MANY.kind, ""] = self._view(None, self._with_first_seen(None, TOO_MANY))
                break
            # The first problem with a key wins, so a node cannot override the leader's findings about it.
            found.setdefault((node_id, problem.kind, problem.subject), self._view(node_id, problem))
            chars += len(problem.text) + len(problem.advice) + len(problem.detail)
        return found

    def _all_in_order(self, cluster_wide: Sequence[NodeProblem], local: Sequence[Problem]) -> Iterator[NodeProblem]:
        """Yield the problems of the cluster, then this node's, and on the leader those that other nodes report."""
        for node_id, problem in cluster_wide:
            yield node_id, self._with_first_seen(node_id, problem)
        for problem in local:
            yield self._shell.node.info.node_id, problem
        if self._shell.is_leader:
            yield from self._reported_by_peers()

    def _reported_by_peers(self) -> Iterator[tuple[int, Problem]]:
        """Yield the peers' problems round-robin, so that one node cannot crowd out the others."""
        peers = [peer for peer in self._peers() if peer.problems]
        for index in range(NODE_PROBLEMS_MAX):
            for peer in peers:
                if index < len(peer.problems):
                    yield peer.node.node_id, peer.problems[index]

    def _cluster_wide_problems(self) -> list[NodeProblem]:
        found = self._run_guarded(self._cluster_problems.find)
        if self._shell.is_leader:
            found += self._task_problems
        return found

    def _run_local_checks(self) -> tuple[Problem, ...]:
        """Run all checks of this node, and return up to NODE_PROBLEMS_MAX problems."""
        local_id = self._shell.node.info.node_id
        found = [problem for check in self._checks for problem in self._run_guarded(check)]
        if self._has_bug:
            found.insert(0, BUG)
        return tuple(self._with_first_seen(local_id, problem) for problem in found[:NODE_PROBLEMS_MAX])

    def _run_guarded[FindingT](self, check: Callable[[], Iterable[FindingT]]) -> list[FindingT]:
        """Run a check and catch its errors. Tasks do not depend on checks, so a bug in one must not kill the daemon."""
        try:
            return list(check())
        except Exception as error:
            if not self._has_bug:
                log_bug("a problem check failed: please report it", error)
            self._has_bug = True
            return []

    def _with_first_seen(self, node_id: int | None, problem: Problem) -> Problem:
        """Return the problem with its text truncated to the limits and its first-seen time filled in.

        That time is tracked here, unless the check set it.
        """
        first_seen_utc = self._first_seen_utc.setdefault((node_id, problem.kind, problem.subject), self._shell.utc())
        return replace(problem, since_utc=problem.since_utc or first_seen_utc).truncated()

    def _view(self, node_id: int | None, problem: Problem) -> ProblemView:
        """Convert a problem to its API form. `node_id` is the affected node, or None for the whole cluster."""
        return ProblemView(
            kind=problem.kind,
            node_id=node_id,
            node="" if node_id is None else self._node_name(node_id),
            since=problem.since_utc,
            text=problem.text,
            advice=problem.advice,
            detail=problem.detail,
            owner=problem.owner,
        )

    def _announce(self, found: dict[_Key, ProblemView]) -> None:
        """Publish an event for each problem that cleared or appeared since the last call."""
        for key, view in self._announced.items():
            if key not in found:
                self._publish("problem.ended", view)
        for key, view in found.items():
            if key not in self._announced:
                self._publish("problem.began", view)
        self._announced = found

    def _publish(self, kind: str, view: ProblemView) -> None:
        """Announce that a problem appeared or cleared, as an event of `kind`. Log it too, as events are not stored."""
        node_id = self._shell.node.info.node_id if view.node_id is None else view.node_id
        self._shell.subscriptions.announce_node(
            AnnounceNode(kind, node_id, f"{view.kind}: {view.text}"), self._shell.utc()
        )
        log("info", kind.replace(".", " "), kind=view.kind, text=view.line)
