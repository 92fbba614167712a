"""The commits that a scheduler has: for each term, the greatest lsn up to which no commit is missing.

This is a version vector over terms instead of nodes (Parker et al., "Detection of Mutual Inconsistency in Distributed
Systems", IEEE TSE 1983). A change that the vector covers is stored on this node, or was stored and then purged.
"""

from collections.abc import Iterable

from taskd.protocol.messages import CommitId, Term


class VersionVector:
    """Maps each term to its greatest contiguous lsn, or to 0 if no commit of the term is stored. It only grows."""

    __slots__ = ("_lsns",)

    def __init__(self, commit_ids: Iterable[CommitId] = ()) -> None:
        self._lsns: dict[Term, int] = {}
        for commit_id in commit_ids:
            self.advance(commit_id)

    def lsn_of(self, term: Term) -> int:
        """Return the lsn up to which no commit of this term is missing."""
        return self._lsns.get(term, 0)

    def covers(self, commit_id: CommitId) -> bool:
        return commit_id.lsn <= self._lsns.get(commit_id.term, 0)

    def advance(self, commit_id: CommitId) -> None:
        """Include this commit and all earlier commits of its term."""
        if commit_id.lsn > self._lsns.get(commit_id.term, 0):
            self._lsns[commit_id.term] = commit_id.lsn

    def commit_ids(self) -> tuple[CommitId, ...]:
        """Return the last commit of each term, oldest term first. This is the form used on the wire and on disk."""
        return tuple(sorted((CommitId(term, lsn) for term, lsn in self._lsns.items()), key=CommitId.rank))

    def __repr__(self) -> str:
        return f"VersionVector({list(self.commit_ids())})"
