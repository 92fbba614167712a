"""Records recent failures to reach schedulers, so that a node without a leader can report the cause."""

from enum import Enum, auto

from msgspec import Struct

DIAL_ERROR_TTL_S = 120.0
DIAL_ERRORS_MAX = 5  # Kept small, because any machine on the network can add an address.


class DialCause(Enum):
    """Why a connection to a scheduler failed."""

    NO_RESPONSE = auto()
    NO_ADDRESS = auto()  # The name cannot be resolved.
    KEY = auto()  # The two sides have, or seem to have, different cluster keys.
    VERSION = auto()  # The two sides have different versions of the protocol.
    OTHER = auto()


class _DialError(Struct, frozen=True):
    cause: DialCause
    problem: str
    until: float


class DialErrors:
    """The latest dial error for each address. Times are monotonic."""

    def __init__(self) -> None:
        self._by_address: dict[str, _DialError] = {}

    def record(self, address: str, cause: DialCause, problem: str, until: float) -> None:
        """Record why an address could not be reached. The error expires at `until`; only the latest few are kept.

        `problem` completes a sentence that starts with the address, such as "is not responding".
        """
        self._by_address.pop(address, None)
        self._by_address[address] = _DialError(cause, problem, until)
        if len(self._by_address) > DIAL_ERRORS_MAX:
            del self._by_address[next(iter(self._by_address))]

    def messages(self, now: float) -> list[str]:
        """Return a message for each unexpired error."""
        return [f"{address} {it.problem}" for address, it in sorted(self._by_address.items()) if now < it.until]

    def causes(self, now: float) -> set[DialCause]:
        """Return the causes of the unexpired errors."""
        return {it.cause for it in self._by_address.values() if now < it.until}
