"""How many of each term's commits a scheduler holds: the greatest lsn up to which nothing is missing.

A version vector over terms instead of nodes (Parker et al., "Detection of Mutual Inconsistency in Distributed Systems",
IEEE TSE 1983): what it covers is known here, or was known and has been removed since.
"""

from __future__ import annotations

from collections.abc import Iterable

from taskd.protocol.messages import CommitId, Term


class VersionVector:
    """Term -> greatest contiguous lsn, from 1; 0 where nothing of the term is held. It only grows."""

    __slots__ = ("_lsns",)

    def __init__(self, commit_ids: Iterable[CommitId] = ()) -> None:
        self._lsns: dict[Term, int] = {}
        for commit_id in commit_ids:
            self.advance(commit_id)

    def lsn_of(self, term: Term) -> int:
        """Up to which commit of this term nothing is missing."""
        return self._lsns.get(term, 0)

    def covers(self, commit_id: CommitId) -> bool:
        """Whether this commit is among what is held."""
        return commit_id.lsn <= self._lsns.get(commit_id.term, 0)

    def advance(self, commit_id: CommitId) -> None:
        """Everything of its term up to this commit is held."""
        if commit_id.lsn > self._lsns.get(commit_id.term, 0):
            self._lsns[commit_id.term] = commit_id.lsn

    def commit_ids(self) -> tuple[CommitId, ...]:
        """The greatest commit of each term, oldest term first: what travels and is stored."""
        return tuple(sorted((CommitId(term, lsn) for term, lsn in self._lsns.items()), key=CommitId.rank))

    def __repr__(self) -> str:
        return f"Seen({list(self.commit_ids())})"
