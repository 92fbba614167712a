"""A simulated database shared by all schedulers, with fencing and leader heartbeats."""

from typing import TYPE_CHECKING

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.protocol.messages import CommitId, Term
from taskd.store.postgres.repair import plan_repair
from tests.sim.disk import Database

if TYPE_CHECKING:
    from tests.sim.host import Host

POLL_S = 0.5
RETRY_S = 0.2
# The probability that the connection breaks after a commit is written but before the response.
LOST_RESPONSE_RATE = 0.02


class SharedDatabase(Database):
    """Implements the contract of store/postgres."""

    def __init__(self, store_id: bytes, page: int) -> None:
        super().__init__(store_id, page)
        self.is_away = False
        self.heartbeats = 0
        self.lost: list[Database] = []  # The states before each rollback, until the leader has rewritten them.

    def fence(self, commit_id: CommitId) -> Term | None:
        """Return the current leader's term if this commit is fenced off, else None."""
        if (
            self.term is None
            or self.term == commit_id.term
            or (commit_id.lsn == 1 and commit_id.term.rank() > self.term.rank())
        ):
            return None
        return self.term

    def has(self, commit_id: CommitId) -> bool:
        """Whether this commit was already written."""
        return self.version_vector.get(commit_id.term, 0) >= commit_id.lsn

    def write(self, commit: fx.Commit) -> None:
        """Write a commit that is not fenced."""
        assert commit.commit_id is not None
        super().write(commit)
        self.term = commit.commit_id.term

    def roll_back(self, before: Database) -> None:
        """Simulate a failover to a server that is missing the last commits."""
        self.lost.append(self.copy())
        for name in ("term", "rows", "metadata", "version_vector", "last_purge"):
            setattr(self, name, getattr(before, name))

    def last_commit(self) -> CommitId:
        """Return the last commit ID, which acts as the fence in PostgreSQL."""
        term = self.term or Term(0, 0, 0)
        return CommitId(term, self.version_vector.get(term, 0))

    def resend(self, host: Host) -> None:
        """Rewrite this leader's lost commits using the real store's repair logic. The leader has retained all
        of them.
        """
        kept = list(host.written)
        written = kept[-1] if kept else None
        repair = plan_repair(self.last_commit(), kept, last_durable=written, predecessor=host.follows)
        assert not repair.skip_to_lsn
        for commit_id in repair.resend:
            self.write(host.written[commit_id])
        if repair.vacant_term is not None:
            self.term = repair.vacant_term
        elif repair.resend:
            self.lost.clear()

    def poll(self, host: Host, before: tuple[Term | None, int, int] | None) -> None:
        """Twice per second, send a heartbeat if the host leads, and otherwise report the leader's heartbeats to it."""
        heartbeat = before
        if self.is_away:
            host.handle_event(ev.LeaderSeen(None))
        else:
            is_leader = host.leader == host.node_id and host.term == self.term
            self.heartbeats += is_leader
            if is_leader:
                self.resend(host)
                is_leader = host.term == self.term
            heartbeat = (
                self.term,
                self.heartbeats,
                self.version_vector.get(self.term, 0) if self.term is not None else 0,
            )
            if self.term is not None and before != heartbeat and not is_leader:
                host.handle_event(ev.LeaderSeen(self.term))
        host.sim.engine.after(POLL_S, host.deliver_to_boot, host.boot, self.poll, host, heartbeat)
