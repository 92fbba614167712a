"""Proofs that only schedulers can make. Workers keep them and return them.

A worker key is on the machine of every worker. With it alone, an attacker could name terms that never existed and
report results of tasks that another worker runs. So a leader seals its term and each attempt that it hands out, and
schedulers believe a worker only what is sealed.

The same secrets name the tasks of an Idempotency-Key: nobody else can compute the ids that a key stands for.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Iterator
from hashlib import blake2b, blake2s
from struct import Struct

from taskd.protocol.messages import AttemptKey, Term

SIGNATURE_BYTES = 16
# In one message: to see that an attempt is made up takes several microseconds, and a message has room for 600,000.
FORGED_MAX = 500
NAMED_WITH = 2  # Ids are looked up by the current key and the one before it: an Idempotency-Key counts for a day.
_pack_term = Struct(">QQQ").pack
_pack = Struct("32s16sQQ").pack  # One block of BLAKE2s, which makes the seal of an attempt as cheap as it can be.


class Signer:
    """Makes proofs with the first of its secrets, that of the current cluster key. `secrets` belong to the keys that
    are accepted, `replaced` to those before them, the latest first. A term counts only while its key is accepted, an
    attempt with any of them: tasks run for weeks."""

    def __init__(self, *secrets: bytes) -> None:
        self.change(secrets)

    def change(self, secrets: tuple[bytes, ...], replaced: tuple[bytes, ...] = ()) -> None:
        """The cluster key has been replaced, or the time of the previous one is over. Secrets have up to 64 bytes."""
        self._secrets = secrets
        self._all = (*secrets, *replaced)
        self._term: Term | None = None  # whose attempts were sealed last
        self._term_key = b""  # and what they are sealed with

    def of(self, term: Term) -> bytes:
        """The proof that a scheduler leads, or led, in this term."""
        return _sealed(term, self._secrets[0])

    def holds(self, term: Term, proof: bytes) -> bool:
        """Whether a scheduler has made this proof."""
        return any(hmac.compare_digest(_sealed(term, secret), proof) for secret in self._secrets)

    def of_attempt(self, task_id: bytes, number: int, term: Term, lsn: int) -> bytes:
        """The proof that a leader has handed out this attempt."""
        if term is not self._term:
            self._term, self._term_key = term, _term_key(term, self._secrets[0])
        return blake2s(_pack(self._term_key, task_id, number, lsn)).digest()[:SIGNATURE_BYTES]

    def holds_attempt(self, key: AttemptKey) -> bool:
        """Whether a leader has handed out the attempt that a worker names."""
        for secret in self._all:
            made = blake2s(_pack(_term_key(key.term, secret), key.task_id, key.number, key.lsn)).digest()[
                :SIGNATURE_BYTES
            ]
            if hmac.compare_digest(made, key.seal):
                return True
        return False

    def genuine(self, keys: Iterable[AttemptKey]) -> Iterator[AttemptKey]:
        """Those of the attempts in a worker's message that leaders have handed out. What follows after FORGED_MAX
        others is not looked at, and left out."""
        forged = 0
        for key in keys:
            if self.holds_attempt(key):
                yield key
            else:
                forged += 1
                if forged == FORGED_MAX:
                    return

    def digests(self, text: str) -> list[bytes]:
        """Numbers that follow from a text and that only schedulers can compute: by the current cluster key, and by the
        one before it."""
        return [
            blake2b(text.encode(), digest_size=SIGNATURE_BYTES, key=secret, person=b"taskd ids").digest()
            for secret in self._all[:NAMED_WITH]
        ]

    def key_ids(self) -> list[str]:
        """Names for the cluster keys that are accepted, the current one first. They reveal nothing about the keys."""
        return [blake2b(digest_size=8, key=secret, person=b"taskd key id").hexdigest() for secret in self._secrets]


def _sealed(term: Term, secret: bytes) -> bytes:
    return blake2b(_words(term), digest_size=SIGNATURE_BYTES, key=secret, person=b"taskd term").digest()


def _term_key(term: Term, secret: bytes) -> bytes:
    return blake2b(_words(term), digest_size=32, key=secret, person=b"taskd attempts").digest()


def _words(term: Term) -> bytes:
    return _pack_term(term.epoch, term.node_id, term.boot)
