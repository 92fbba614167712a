"""Signatures that only schedulers can create. Workers store them and send them back.

Every worker machine has the worker key. Without signatures, an attacker with that key could report terms that never
existed, or results of tasks running on another worker. A leader therefore signs its term and each attempt that it
assigns, and schedulers accept only signed terms and attempts from workers.

The same secrets derive the task IDs for an Idempotency-Key, so that only schedulers can compute those IDs.
"""

import hmac
from collections.abc import Iterable, Iterator
from hashlib import blake2b, blake2s
from struct import Struct

from taskd.protocol.messages import AttemptKey, Term

SIGNATURE_BYTES = 16
# Maximum number of forged attempts to check per message. A check takes several microseconds, and a message can hold
# 600,000 attempts.
FORGED_MAX = 500
ID_KEYS = 2  # IDs are looked up with the current and previous key, because an Idempotency-Key lasts a day.
_pack_term = Struct(">QQQ").pack
_pack = Struct("32s16sQQ").pack  # One block of BLAKE2s, so that signing an attempt is as cheap as possible.


class Signer:
    """Signs with the first secret, which belongs to the current cluster key.

    `secrets` belong to the accepted keys, and `replaced` to earlier keys, the latest first. A term's signature is valid
    only while its key is accepted. An attempt's signature is also valid with a replaced key, because tasks can run for
    weeks.
    """

    def __init__(self, *secrets: bytes) -> None:
        self.set_secrets(secrets)

    def set_secrets(self, secrets: tuple[bytes, ...], replaced: tuple[bytes, ...] = ()) -> None:
        """Replace the signing secrets (up to 64 bytes each) after a key rotation or the previous key's expiry.

        `secrets` belong to the accepted cluster keys, and the first one signs. `replaced` belong to retired keys, which
        still verify attempts because tasks can run for weeks.
        """
        self._secrets = secrets
        self._accepted_secrets = (*secrets, *replaced)
        self._term: Term | None = None  # the term of the attempt that was signed last
        self._term_key = b""  # the cached key that signs the attempts of that term

    def sign_term(self, term: Term) -> bytes:
        """Return the signature proving that a scheduler leads, or led, in this term."""
        return _sign_term(term, self._secrets[0])

    def verify_term(self, term: Term, proof: bytes) -> bool:
        return any(hmac.compare_digest(_sign_term(term, secret), proof) for secret in self._secrets)

    def sign_attempt(self, task_id: bytes, attempt_number: int, term: Term, lsn: int) -> bytes:
        """Return the signature proving that a leader assigned this attempt."""
        if term is not self._term:
            self._term = term
            self._term_key = _term_key(term, self._secrets[0])
        return blake2s(_pack(self._term_key, task_id, attempt_number, lsn)).digest()[:SIGNATURE_BYTES]

    def verify_attempt(self, key: AttemptKey) -> bool:
        """Whether an attempt key has a valid scheduler signature."""
        for secret in self._accepted_secrets:
            block = _pack(_term_key(key.term, secret), key.task_id, key.number, key.lsn)
            expected = blake2s(block).digest()[:SIGNATURE_BYTES]
            if hmac.compare_digest(expected, key.signature):
                return True
        return False

    def verified_keys(self, keys: Iterable[AttemptKey]) -> Iterator[AttemptKey]:
        """Yield the attempt keys that have a valid signature, stopping after FORGED_MAX invalid ones."""
        forged = 0
        for key in keys:
            if self.verify_attempt(key):
                yield key
            else:
                forged += 1
                if forged == FORGED_MAX:
                    return

    def digests(self, text: str) -> list[bytes]:
        """Return keyed hashes of `text` under the current and the previous cluster key, in that order.

        They seed deterministic task IDs that only schedulers can compute.
        """
        return [
            blake2b(text.encode(), digest_size=SIGNATURE_BYTES, key=secret, person=b"taskd ids").digest()
            for secret in self._accepted_secrets[:ID_KEYS]
        ]

    def key_ids(self) -> list[str]:
        """Return identifiers for the accepted cluster keys, current first. They reveal nothing about the keys."""
        return [blake2b(digest_size=8, key=secret, person=b"taskd key id").hexdigest() for secret in self._secrets]


def _sign_term(term: Term, secret: bytes) -> bytes:
    return blake2b(_term_bytes(term), digest_size=SIGNATURE_BYTES, key=secret, person=b"taskd term").digest()


def _term_key(term: Term, secret: bytes) -> bytes:
    """Derive the key that signs the attempts of this term."""
    return blake2b(_term_bytes(term), digest_size=32, key=secret, person=b"taskd attempts").digest()


def _term_bytes(term: Term) -> bytes:
    return _pack_term(term.epoch, term.node_id, term.boot)
