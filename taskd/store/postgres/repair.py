"""Decides what a leader writes again when the shared database has lost commits, for example in a failover.

This module is pure, so that the simulator runs the same rule as the store.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from taskd.protocol.messages import CommitId, Term


class Repair(Struct, frozen=True, kw_only=True):
    """What to do, in the order of the fields and in one transaction. The defaults mean that nothing is missing."""

    skip_to_lsn: int = 0  # If not 0: claim our term, and declare its commits up to this number as written.
    resend: tuple[CommitId, ...] = ()
    # Some commits are lost for good, so the leader's memory differs from the database. Claim this term, which no
    # process has. A leader is then elected, and reads the database again.
    vacant_term: Term | None = None
    deposed_by: Term | None = None  # Another scheduler leads. Write nothing.


def plan_repair(
    stored: CommitId, kept: Sequence[CommitId], *, written: CommitId | None, follows: CommitId | None
) -> Repair:
    """Compare the database with the commits that the leader still has in memory.

    Args:
        stored: The last commit in the database.
        kept: The leader's recent commits, all of one term, oldest first. The last one may be still in progress.
        written: The leader's last commit that was confirmed as durable.
        follows: The last commit that was in the database when the leader claimed its term.
    """
    if not kept:
        return Repair()
    ours = kept[-1].term
    if stored.term.rank() > ours.rank():
        return Repair(deposed_by=stored.term)
    missing = tuple(commit_id for commit_id in kept if stored.term != ours or commit_id.lsn > stored.lsn)
    if not missing:
        return Repair()
    first = missing[0]
    if not (_has_lost_own_commits(stored, first) or _has_lost_earlier_commits(stored, ours, written, follows)):
        return Repair(resend=missing)
    if missing[-1] != written:
        missing = missing[:-1]  # No client was promised this commit, and its caller learns that it was not written.
    return Repair(skip_to_lsn=first.lsn - 1, resend=missing, vacant_term=Term(ours.epoch + 1, ours.node_id, 0))


def _has_lost_own_commits(stored: CommitId, first_missing: CommitId) -> bool:
    """Whether commits of our term are neither in the database nor in memory."""
    next_lsn = stored.lsn + 1 if stored.term == first_missing.term else 1
    return first_missing.lsn != next_lsn


def _has_lost_earlier_commits(stored: CommitId, ours: Term, written: CommitId | None, follows: CommitId | None) -> bool:
    """Whether the database has lost our claim, and also commits of earlier leaders that our term is based on."""
    return stored.term != ours and written is not None and stored != follows
