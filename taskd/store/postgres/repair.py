"""Plans what a leader rewrites when the shared database has lost commits, for example in a failover.

This module is pure, so that the simulator can use the same logic as the store.
"""

from collections.abc import Sequence

from msgspec import Struct

from taskd.protocol.messages import CommitId, Term


class RepairPlan(Struct, frozen=True, kw_only=True):
    """Repair steps, applied in field order in one transaction. The defaults mean that nothing is missing."""

    skip_to_lsn: int = 0  # If nonzero, claim our term and mark its commits up to this LSN as written.
    resend: tuple[CommitId, ...] = ()
    # Some commits are permanently lost, so the leader's memory has diverged from the database. Claiming this term,
    # which no process owns, forces an election, and the new leader reloads the database.
    vacant_term: Term | None = None
    deposed_by: Term | None = None  # Another scheduler is the leader. Write nothing.


def plan_repair(
    stored: CommitId, recent_commits: Sequence[CommitId], *, last_durable: CommitId | None, predecessor: CommitId | None
) -> RepairPlan:
    """Plan which commits the leader must write again because PostgreSQL lost them, for example in a failover.

    If the commits still in memory cannot fill the gap, the plan also forces an election (`vacant_term`), so that the
    new leader reloads the database. If another scheduler leads by now, it only reports that (`deposed_by`).

    Args:
        stored: The last commit in the database.
        recent_commits: The leader's recent commits, all from one term, oldest first. The last may still be in flight.
        last_durable: The leader's last commit that was confirmed durable.
        predecessor: The last commit in the database when the leader claimed its term.
    """
    if not recent_commits:
        return RepairPlan()
    our_term = recent_commits[-1].term
    if stored.term.rank() > our_term.rank():
        return RepairPlan(deposed_by=stored.term)
    missing = tuple(commit_id for commit_id in recent_commits if stored.term != our_term or commit_id.lsn > stored.lsn)
    if not missing:
        return RepairPlan()
    first = missing[0]
    if not (
        _has_lost_own_commits(stored, first) or _has_lost_earlier_commits(stored, our_term, last_durable, predecessor)
    ):
        return RepairPlan(resend=missing)
    if missing[-1] != last_durable:
        missing = missing[:-1]  # This commit was never acknowledged, and it is reported to its caller as not written.
    return RepairPlan(
        skip_to_lsn=first.lsn - 1, resend=missing, vacant_term=Term(our_term.epoch + 1, our_term.node_id, 0)
    )


def _has_lost_own_commits(stored: CommitId, first_missing: CommitId) -> bool:
    """Whether commits of our term are neither in the database nor in memory."""
    next_lsn = stored.lsn + 1 if stored.term == first_missing.term else 1
    return first_missing.lsn != next_lsn


def _has_lost_earlier_commits(
    stored: CommitId, our_term: Term, last_durable: CommitId | None, predecessor: CommitId | None
) -> bool:
    """Whether the database has lost both our leadership claim and earlier leaders' commits that our term builds on."""
    return stored.term != our_term and last_durable is not None and stored != predecessor
